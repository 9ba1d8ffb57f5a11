"""The result of a job: encoded by its worker like a body, and decoded by its submitter."""

from typing import Any, Final, NamedTuple

from dep2p.base.arguments import WrongTypeError
from dep2p.base.encoding.bodies import CONTENT_TYPE, JSON, TEXT, BodyDecoder, encode_typed
from dep2p.errors.outside_text import cut_utf8
from dep2p.protocols.queues.jobs import JobValue, ValueForm
from dep2p.protocols.queues.wire.frames import REASON_BYTES_MAX
from dep2p.types import Headers

_FORMS: Final[dict[str | None, ValueForm]] = {None: "bytes", TEXT: "text", JSON: "json"}
_HEADERS: Final[dict[ValueForm, Headers]] = {"bytes": {}, "text": {CONTENT_TYPE: TEXT}, "json": {CONTENT_TYPE: JSON}}


class _Typed(NamedTuple):
    body: bytes
    headers: Headers | None


def encode_value(returned: object, bytes_max: int) -> tuple[JobValue | None, str]:
    """Return a handler's result, or why there is none. The work is done, so nothing here may fail the job."""
    try:
        body, content_type = encode_typed(returned)
    except Exception as error:  # a value's own code can raise anything
        cause = error.__context__ if isinstance(error, WrongTypeError) and error.__context__ else error
        return None, cut_utf8(f"its result cannot be encoded: {cause}", REASON_BYTES_MAX).decode()
    if len(body) > bytes_max:
        return None, too_large_text(len(body), bytes_max)
    return JobValue(_FORMS[content_type], body), ""


def too_large_text(size_bytes: int, bytes_max: int) -> str:
    """Return why a job has no result."""
    return f"its result has {size_bytes} bytes, and at most {bytes_max} are allowed: store it, and return its name"


def decode_value(decoder: BodyDecoder, form: ValueForm, body: bytes) -> Any:
    """Return a result as the decoder's type. Raises InvalidBodyError."""
    return decoder.message(_Typed(body, _HEADERS[form]))
