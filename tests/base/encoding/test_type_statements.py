"""A name from a `type` statement means what it stands for, wherever a type is read."""

from dataclasses import dataclass
from typing import Annotated, Any, Literal, NewType
lazy from fractions import Fraction
lazy from uuid import UUID

import pytest
from msgspec import Meta
from pydantic import BaseModel, Field, JsonValue

from dep2p import InvalidBodyError, Request, Response, decode_body
from dep2p.base.encoding.typed_handlers import answer_encoder_of, argument_of
from dep2p.testing import open_nodes


class Paid(BaseModel):
    kind: Literal["paid"] = "paid"


class Refunded(BaseModel):
    kind: Literal["refunded"] = "refunded"


class Page[T](BaseModel):
    items: list[T]


Positive = Annotated[int, Field(gt=0)]
type Cents = Positive
type Price = Cents
type Count = Annotated[int, Meta(gt=0)]
type Event = Paid | Refunded
type Image = bytes
type Name = str
type Anything = Any
type Same[T] = T
type Pair[T] = tuple[T, T]
type Swapped[V, K] = dict[K, V]
type Prices[T = Cents] = list[T]
type Pages[T] = list[Page[T]]
type Row[*Parts] = tuple[*Parts]
type Asked[T] = Request[T]
type Whole = Request
type Answer[T] = Response[T]
type Json = dict[str, Json] | list[Json] | str | int | None
type Tree = Paid | list[Tree]
type Undefined = list[Nowhere]  # noqa: F821


@dataclass
class Basket:
    counts: Pair[Count]


@dataclass
class Described:
    details: Json


SAME = [
    (Cents, Positive, -5, "InvalidBodyError"),
    (Price, Positive, 5, "5"),
    (list[Cents], list[Positive], [1, -5], "InvalidBodyError"),
    (dict[str, Cents | None], dict[str, Positive | None], {"a": -5}, "InvalidBodyError"),
    (Annotated[Cents, Field(lt=9)], Annotated[Positive, Field(lt=9)], -5, "InvalidBodyError"),
    (Event, Paid | Refunded, Refunded(), "Refunded(kind='refunded')"),
    (Image, bytes, b"\x89PNG", repr(b"\x89PNG")),
    (Image | None, bytes | None, b"\x89PNG", repr(b"\x89PNG")),
    (NewType("Scan", Image), NewType("Scan", bytes), b"\x89PNG", repr(b"\x89PNG")),
    (Name, str, b"7", "'7'"),
    (Same[Image], bytes, b"\x89PNG", repr(b"\x89PNG")),
    (
        Pair[Pair[Cents]],
        tuple[tuple[Positive, Positive], tuple[Positive, Positive]],
        [[1, 1], [1, 0]],
        "InvalidBodyError",
    ),
    (Swapped[Cents, str], dict[str, Positive], {"a": 5}, "{'a': 5}"),
    (Prices, list[Positive], [-5], "InvalidBodyError"),
    (Pages[Cents], list[Page[Positive]], [{"items": [-5]}], "InvalidBodyError"),
    (Row[str, Cents], tuple[str, Positive], ["a", -5], "InvalidBodyError"),
    (Request[Cents], Request[Positive], -5, "InvalidBodyError"),
    (Request[Image], Request[bytes], b"\x89PNG", repr(b"\x89PNG")),
    (Asked[Event], Request[Paid | Refunded], Paid(), "Paid(kind='paid')"),
    (dict[str, JsonValue], dict[str, Any], {"a": [1]}, "{'a': [1]}"),
    (Whole, Request, 5, "b'5'"),
    (Anything, Any, 5, "b'5'"),
]


def annotated(**annotations):
    async def handler(value):
        return repr(getattr(value, "body", value))

    handler.__annotations__ = annotations
    return handler


async def test_a_handler_treats_a_request_as_with_the_spelled_out_type(autojump_clock):
    async with open_nodes(1) as (node,):
        for *hints, body, wanted in SAME:
            for hint in hints:
                node.on_request("take", replace=True)(annotated(value=hint))
                try:
                    got = (await node.request(node.peer_id, "take", body)).decode()
                except InvalidBodyError as error:
                    got = type(error).__name__
                assert got == wanted, hint


async def test_an_answer_is_decoded_as_with_the_spelled_out_type(autojump_clock):
    async with open_nodes(1) as (node,):

        @node.on_request("echo")
        async def echo(request):
            return Response(request.body, {"etag": "7"})

        answer = await node.request(node.peer_id, "echo", b"\x89PNG", response_type=Answer[Image])
        assert (answer.body, answer.headers["etag"]) == (b"\x89PNG", "7")
        with pytest.raises(InvalidBodyError, match="greater than 0"):
            await node.request(node.peer_id, "echo", -5, response_type=Cents)


@pytest.mark.parametrize("hint", [Name, "Name", Image, Anything, Same[str]], ids=str)
def test_a_return_annotation_that_stands_for_text_sends_plain_text(hint):
    assert answer_encoder_of(annotated(**{"return": hint})) is None


@pytest.mark.parametrize("hint", [Name | None, "Hidden", Undefined], ids=str)
def test_a_wider_or_unknown_return_annotation_sends_a_json_string(hint):
    assert answer_encoder_of(annotated(**{"return": hint}))("a") == b'"a"'


def test_the_field_of_a_class_keeps_the_checks_of_its_alias():
    assert decode_body(b'{"counts": [1, 2]}', Basket) == Basket((1, 2))
    with pytest.raises(InvalidBodyError, match=">= 1"):
        decode_body(b'{"counts": [1, 0]}', Basket)


@pytest.mark.parametrize("hint", [Json, list[Json], Described], ids=str)
def test_a_recursive_alias_is_refused_with_a_remedy(hint):
    with pytest.raises(TypeError, match="names itself: use Any"):
        decode_body(b"{}", hint)


def test_a_recursive_alias_of_models_is_decoded():
    assert decode_body(b"[[{}], {}]", Tree) == [[Paid()], Paid()]


@pytest.mark.parametrize(
    ("hint", "text"), [(Undefined, "Nowhere.*not under TYPE_CHECKING"), (Same[int, str], "got 2 arguments")], ids=str
)
def test_a_mistaken_alias_is_refused_when_its_handler_is_added(hint, text):
    with pytest.raises(TypeError, match=text):
        argument_of(annotated(value=hint))


def test_a_lazily_imported_type_is_loaded_for_a_handler():
    async def by_id(value: "UUID"): ...
    async def by_share(value: Fraction): ...

    request = Request("peer", "name", b'"%s"' % (b"0" * 32), {}, 0.0, False, "realm")
    assert argument_of(by_id)(request).int == 0
    with pytest.raises(TypeError, match=r"cannot be decoded to <class 'fractions\.Fraction'>"):
        argument_of(by_share)


@pytest.mark.parametrize("constraint", [Field(max_length=4), Meta(max_length=4)], ids=["pydantic", "msgspec"])
@pytest.mark.parametrize(("kind", "good", "quoted"), [(str, '"a"', '"abc"'), (bytes, b'"YQ"', b'"YWJj"')])
async def test_a_constraint_refuses_text_or_bytes_and_never_alters_them(autojump_clock, constraint, kind, good, quoted):
    type Short = Annotated[kind, constraint]

    async with open_nodes(1) as (node,):
        node.on_request("take")(annotated(value=Short))

        @node.on_request("echo")
        async def echo(value: kind):
            return value

        assert (await node.request(node.peer_id, "take", good)).decode() == repr(good)
        assert await node.request(node.peer_id, "echo", good, response_type=Short) == good
        with pytest.raises(InvalidBodyError, match="4"):
            await node.request(node.peer_id, "take", quoted)
        with pytest.raises(InvalidBodyError, match="4"):
            await node.request(node.peer_id, "echo", quoted, response_type=Short)
