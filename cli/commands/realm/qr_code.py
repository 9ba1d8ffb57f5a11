"""An invite as a QR code for a terminal."""

from typing import Final

lazy import segno

_BLOCKS: Final = "█▄▀ "
"""Two modules, one above the other. Light ones are drawn, as most terminals are dark; scanners accept both."""


def qr_code(text: str, columns_max: int) -> str | None:
    """Return the lines of the code; None when it is wider than ``columns_max``, or the text is too long for one."""
    try:
        code = segno.make_qr(text, error="l")
    except segno.DataOverflowError:
        return None
    rows = [list(row) for row in code.matrix_iter(border=2)]
    if len(rows) > columns_max:
        return None
    rows.append([0] * len(rows))  # a code has an odd number of rows
    pairs = zip(rows[::2], rows[1::2], strict=True)
    return "\n".join("".join(_BLOCKS[up + 2 * down] for up, down in zip(*pair, strict=True)) for pair in pairs)
