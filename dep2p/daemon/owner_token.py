"""The token that stands for the daemon's owner on every listener that needs one."""

import hmac


class OwnerToken:
    """The listeners share one, so that a new token counts on all of them at once."""

    def __init__(self, text: str = "") -> None:
        self.text = text
        """Empty until a listener needs it."""

    def matches(self, secret: bytes | None) -> bool:
        """Whether a caller has brought it. The time of the comparison reveals nothing."""
        if not secret:
            return False
        return hmac.compare_digest(secret, self.text.encode())
