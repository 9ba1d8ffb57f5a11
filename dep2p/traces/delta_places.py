"""What the package deltalake needs to know of a place, and where it would misread one."""

import re
from typing import Final

from dep2p.traces.places import Place, S3Place, store_endpoint

_COLOUR: Final = re.compile(r"\x1b\[[0-9;]*m")


def delta_options(place: str) -> dict[str, str]:
    """Return what the package deltalake needs to find the store of a place. Raises `PlaceError`."""
    if not place.startswith("s3") or not (endpoint := store_endpoint()).netloc:
        return {}
    return {"endpoint": endpoint.geturl(), "allow_http": str(endpoint.scheme == "http").lower()}


def why_misread(place: Place) -> str | None:
    """Return why Delta, which takes a place for a URL, would put its log elsewhere than the files; None if not."""
    if escape := re.search("%[0-9A-Fa-f]{2}", str(place)):
        return f"Delta would read {escape[0]} in {place} as an escape: give a place without it"
    if isinstance(place, S3Place) and "#" in place.root:
        return f"Delta would ignore # and all after it in {place}: give a place without it"
    return None


def error_text(error: Exception) -> str:
    """Return the text of an error of deltalake on one line, without the colours that it has for a terminal."""
    return " ".join(_COLOUR.sub("", str(error)).split())
