"""The answer to a request, with its headers. Pure."""

from collections.abc import Callable
from typing import Any, get_args, get_origin

import msgspec

from dep2p.base.encoding.bodies import CONTENT_TYPE, JSON, decoder_of, encode_message, json_bytes
from dep2p.base.encoding.type_statements import spelled_out
from dep2p.types import Headers


class Response[BodyT = bytes](msgspec.Struct, frozen=True):
    """An answer with headers. A handler returns one to set them, and a caller reads them with
    ``response_type=Response`` or ``response_type=Response[Order]``."""

    body: BodyT
    headers: Headers = {}
    """The app's headers. Text and JSON values get a ``content-type`` unless it is given here."""


class BytesWithHeaders(bytes):
    """An encoded answer that has headers. Other answers are plain bytes, and cost nothing more. Programs never get
    one."""

    headers: Headers


def with_headers(body: bytes, headers: Headers | None) -> bytes:
    """Attach headers, if there are any, to an encoded answer."""
    if not headers:
        return body
    answer = BytesWithHeaders(body)
    answer.headers = headers
    return answer


def answer_headers(answer: bytes) -> Headers:
    """Return the headers of an encoded answer."""
    return answer.headers if isinstance(answer, BytesWithHeaders) else {}


def encode_answer(value: Any) -> bytes:
    """Encode a payload or a `Response`, with its content type. Raises as `encode_body`."""
    kind: object = value.__class__
    if kind is bytes or kind is BytesWithHeaders:
        encoded: bytes = value
        return encoded
    return with_headers(
        *(encode_message(value.body, value.headers) if kind is Response else encode_message(value, None))
    )


def encode_json_answer(value: object) -> bytes:
    """Do as `encode_answer`, but send text as a JSON string."""
    return with_headers(json_bytes(value), {CONTENT_TYPE: JSON}) if isinstance(value, str) else encode_answer(value)


def answer_decoder_of(response_type: object) -> Callable[[bytes], object]:
    """Return the function that decodes answers, and raises InvalidBodyError. This one raises ``TypeError``."""
    response_type = spelled_out(response_type)
    is_whole = response_type is Response or get_origin(response_type) is Response
    decoder = decoder_of((*get_args(response_type), bytes)[0] if is_whole else response_type)

    def decode(answer: bytes) -> object:
        headers = answer_headers(answer)
        body = decoder.answer(bytes(answer), headers.get(CONTENT_TYPE))
        return Response(body, headers) if is_whole else body

    return decode
