"""A handler's annotation chooses its argument, and handlers that know no types are left alone."""

from __future__ import annotations

import functools
import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

import pytest

from dep2p import IncomingRequest, Request
from dep2p.base.encoding.typed_handlers import request_handler

if TYPE_CHECKING:
    from decimal import Decimal

    import dep2p

REQUEST = Request("peer", "name", b'{"price": 3}', {}, 0.0, False, "realm")


@dataclass
class Item:
    price: int


class HasName(Protocol):
    name: str


async def bare(request): ...
async def annotated(request: Request) -> bytes: ...
async def of_bytes(request: Request[bytes]) -> bytes: ...
async def anything(request: Any) -> Any: ...
async def by_protocol(request: HasName): ...
async def either(request: Request | IncomingRequest): ...
async def for_checkers(request: dep2p.Request): ...
async def rest(*arguments: int): ...


def decoding_itself(function):
    @functools.wraps(function)
    async def wrapper(item): ...

    return wrapper


@decoding_itself
async def adapted(item: Item) -> Item: ...


@pytest.mark.parametrize(
    "handler", [bare, annotated, of_bytes, anything, by_protocol, either, for_checkers, rest, adapted, lambda r: r]
)
def test_a_handler_of_bytes_is_registered_as_it_is(handler, caplog):
    assert request_handler(handler) is handler
    assert not caplog.records


async def test_functions_methods_partials_and_decorated_ones_get_the_decoded_body():
    @dataclass
    class Local:
        price: int

    async def local(item: Local) -> int:
        return item.price

    async def whole(request: Request[Item]) -> int:
        return request.body.price if request.peer == "peer" else 0

    async def second(_first: str, item: Item) -> int:
        return item.price

    class Shop:
        async def __call__(self, item: Item) -> int:
            return item.price

    @functools.wraps(local)
    async def passing(*arguments):
        return await local(*arguments)

    for handler in (local, whole, functools.partial(second, "a"), Shop(), Shop().__call__, passing):
        assert await request_handler(handler)(REQUEST) == b"3"


async def test_text_is_json_where_the_return_annotation_allows_more():
    async def optional(request) -> str | None:
        return "null"

    assert await request_handler(optional)(REQUEST) == b'"null"'


def lazily_annotated(program, **names):
    """Return the handler of a program that lacks this file's import from __future__."""
    exec(compile(program, "program", "exec", dont_inherit=True), names)
    return names["handler"]


@pytest.mark.parametrize("annotation", ["Request", "Request[bytes]", "Request | None"])
def test_a_lazy_annotation_may_name_a_class_that_only_the_type_checker_imports(annotation, caplog):
    handler = lazily_annotated(f"async def handler(request: {annotation}): ...")
    assert request_handler(handler) is handler
    assert not caplog.records


async def test_a_lazy_annotation_that_fails_leaves_the_others_their_names_of_the_class_body():
    program = """
class Shop:
    Order = Item
    async def price(self, order: Order) -> Sequence[int]:
        return [order.price]
handler = Shop().price
"""
    assert await request_handler(lazily_annotated(program, Item=Item))(REQUEST) == b"[3]"


@pytest.mark.parametrize("result", ["Sequence[int]", "sys.only_in_stubs", "int[str]"])
async def test_a_handler_gets_its_typed_body_whichever_error_another_lazy_annotation_raises(result):
    program = f"async def handler(item: Item) -> {result}: return [item.price]"
    assert await request_handler(lazily_annotated(program, Item=Item, sys=sys))(REQUEST) == b"[3]"


def test_a_lazy_annotation_of_the_body_that_fails_is_reported_as_it_was_written():
    handler = lazily_annotated("async def handler(request: Request[Decimal]): ...", Request=Request)
    with pytest.raises(TypeError, match=r"annotation 'Request\[Decimal\]' .* not under TYPE_CHECKING"):
        request_handler(handler)


def test_an_annotation_that_cannot_be_used_is_reported_at_registration(caplog):
    async def undecodable(error: OSError): ...
    async def missing(request: Request[Decimal]): ...
    async def unknown(amount: Decimal): ...

    with pytest.raises(TypeError, match="cannot be decoded"):
        request_handler(undecodable)
    with pytest.raises(TypeError, match="not under TYPE_CHECKING"):
        request_handler(missing)
    assert request_handler(unknown) is unknown  # it may be another name of Request, in a program of an earlier release
    assert "gets the whole message" in caplog.text
