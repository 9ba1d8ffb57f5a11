"""The bearer token of a request (RFC 6750)."""

from dep2p.daemon.asgi import Scope
from dep2p.daemon.tokens import SECRET_PREFIX


def bearer_token(scope: Scope) -> bytes | None:
    """Return the token of the request's only Authorization header, or None. The scheme may have any case."""
    given: list[bytes] = [value for name, value in scope["headers"] if name == b"authorization"]
    if len(given) != 1:
        return None
    scheme, _, token = given[0].partition(b" ")
    if scheme.lower() == b"bearer":
        return token.lstrip(b" ")
    return given[0] if given[0].startswith(SECRET_PREFIX.encode()) else None  # an issued token needs no scheme
