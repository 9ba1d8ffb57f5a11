"""Values become bodies and come back; a body that does not fit names its field."""

import datetime
import subprocess
import sys
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Annotated, Any

import msgspec
import pydantic
import pytest

from dep2p import HandlerError, InvalidBodyError, WrongTypeError, decode_body, encode_body
from dep2p.base.encoding.bodies import JSON, TEXT, encode_all, encode_message
from dep2p.control.errors import error_from_problem
from dep2p.daemon.problems import problem_of
from dep2p.errors import ErrorCode, error_from_wire
from dep2p.testing import MemoryRealm


@dataclass
class Item:
    price: int


class ItemStruct(msgspec.Struct):
    price: Annotated[int, msgspec.Meta(ge=0)]


class ItemModel(pydantic.BaseModel):
    price: int


class Aliased(pydantic.BaseModel):
    day: datetime.date = pydantic.Field(alias="Day")


@dataclass
class Mixed:
    items: list[ItemModel]
    note: object = None


@dataclass
class Careless:
    price: int

    def __post_init__(self):
        raise KeyError("a secret")


class Plain:
    pass


def message(value, headers=None):
    body, headers = encode_message(value, headers)
    return SimpleNamespace(body=body, headers=headers)


@pytest.mark.parametrize(
    ("value", "body_type", "content_type"),
    [
        (b"\xff", bytes, None),
        ("grüß", str, TEXT),
        ("null", str | None, TEXT),
        ("5", Any, TEXT),
        (None, str | None, JSON),
        ({"a": [1, 2.5, True]}, dict, JSON),
        (Item(1), Item, JSON),
        ([ItemStruct(1)], list[ItemStruct], JSON),
        (ItemModel(price=1), ItemModel, JSON),
        ({"a": ItemModel(price=1)}, dict[str, ItemModel | Aliased], JSON),
        (Aliased(Day=datetime.date(2026, 1, 2)), Aliased, JSON),
        (Mixed([ItemModel(price=1)], [1]), Mixed, JSON),
    ],
)
def test_a_value_comes_back_as_it_was_sent(value, body_type, content_type):
    sent = message(value)
    assert (sent.headers or {}).get("content-type") == content_type
    assert decode_body(sent, body_type) == value


@pytest.mark.parametrize("body_type", [Item, ItemStruct, ItemModel])
def test_json_is_read_also_from_text_and_without_a_content_type(body_type):
    for sent in ('{"price": 3}', b'{"price": 3}'):
        assert decode_body(message(sent), body_type).price == 3


@pytest.mark.parametrize(
    ("body", "body_type", "field"),
    [
        *((b'[{"price": "x"}]', list[each], "[0].price") for each in (Item, ItemStruct, ItemModel)),
        *((b"{}", each, "price") for each in (Item, ItemStruct, ItemModel)),
        *((body, each, "") for each in (Item, ItemModel) for body in (b"", b"{", b"\xff", b"[]")),
        (b'{"price": -1}', ItemStruct, "price"),
        (b'{"items": [{"price": "x"}]}', Mixed, "items[0].price"),
        (b"\xff", str, ""),
        pytest.param(b"[" * 100_000, object, "", id="deep"),
        (b'{"price": 1}', Careless, ""),
    ],
)
def test_an_invalid_body_names_its_field_also_behind_a_node_and_a_daemon(body, body_type, field):
    with pytest.raises(InvalidBodyError) as raised:
        decode_body(body, body_type)
    problem = problem_of(error_from_wire(ErrorCode.HANDLER_FAILED, str(raised.value)))
    assert (problem["code"], problem["app_code"], problem["field"]) == ("D5002", "invalid_body", field)
    remote = error_from_problem(problem)
    assert type(remote) is InvalidBodyError and remote.field == field and "secret" not in str(remote)


def test_the_senders_content_type_is_kept_and_an_unknown_one_is_refused():
    headers = {"content-type": "application/vnd.item+json"}
    assert message(Item(1), headers).headers == headers
    assert decode_body(message(Item(1), headers), Item) == Item(1)
    with pytest.raises(InvalidBodyError, match="'image/png' is neither JSON nor text"):
        decode_body(message(b"1", {"content-type": "image/png"}), int)
    assert encode_message("a", None, public=True) == (b"a", None)


def test_what_has_no_json_form_is_refused_where_it_is_given():
    endless = []
    endless.append(endless)
    with pytest.raises(WrongTypeError, match="Plain has no JSON form"):
        encode_body({"a": Plain()})
    for value in (endless, "\ud800", ["\ud800"]):
        with pytest.raises(ValueError, match="the body"):
            encode_body(value)
    for body_type in (Plain, dict[str, list[Plain]], Item | ItemStruct, 5):
        with pytest.raises(TypeError, match="cannot be decoded"):
            decode_body(b"{}", body_type)
    with pytest.raises(ValueError, match="share a content type"):
        encode_all([b"a", "b"], {})


def test_a_handlers_code_is_checked_and_plain_texts_have_none():
    error = HandlerError("no order 7", app_code="not_found")
    assert (str(error), error.app_code, error.detail) == ("[code=not_found] no order 7", "not_found", "no order 7")
    assert HandlerError("[Errno 2] gone").app_code is None
    error.detail = "as a subclass in a program of an earlier release may do"
    assert "app_code" not in problem_of(HandlerError("no"))
    for code in ("", "a b", "x" * 65, "a\n", 404):
        with pytest.raises(ValueError, match="app_code"):
            HandlerError("text", app_code=code)


@pytest.mark.real
def test_the_client_does_not_import_pydantic():
    program = (
        "import sys; from dep2p.client import Client, decode_body, encode_body;"
        "decode_body(encode_body([1]), list[int]); assert 'pydantic' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


class Metres(float):
    def __float__(self):
        return 0.0


class Count(int):
    pass


class Label(str):
    __slots__ = ()

    def __str__(self):
        return "Label"


def test_subclasses_of_numbers_and_text_are_sent_as_their_plain_values():
    assert encode_body({Label("a"): [Metres(1.5), Count(2), Label("b")], Count(3): None}) == (
        b'{"a":[1.5,2,"b"],"3":null}'
    )
    assert (encode_body(Count(2)), encode_body(Label("b"))) == (b"2", b"b")


def test_the_numbers_of_numpy_are_sent_and_its_other_values_are_refused():
    numpy = pytest.importorskip("numpy")
    numbers = [numpy.bool_(1), numpy.int8(-1), numpy.uint64(2**64 - 1), numpy.float32(0.5), numpy.float64("nan")]
    assert encode_body({numpy.int64(1): numbers}) == b'{"1":[true,-1,18446744073709551615,0.5,null]}'
    assert encode_body(numpy.longdouble(2)) == b"2.0"
    for each in numpy.timedelta64(1, "ns"), numpy.datetime64(1, "ns"), numpy.complex64(1), numpy.zeros(2):
        with pytest.raises(TypeError, match="has no JSON form"):
            encode_body([each])
    with pytest.raises(TypeError, match=r"ndarray has no JSON form; send its tolist\(\)"):
        encode_body({"pixels": numpy.zeros(2)})
    with pytest.raises(TypeError, match=r"complex64 has no JSON form$"):
        encode_body(numpy.complex64(1))


async def test_a_number_of_numpy_can_be_a_whole_body_and_an_answer(autojump_clock):
    numpy = pytest.importorskip("numpy")
    async with MemoryRealm().client() as client:

        @client.on_request("half")
        async def half(number: int):
            return numpy.float32(number / 2)

        await client.handlers_ready()
        assert await client.request(await client.peer_id(), "half", numpy.int64(3), response_type=float) == 1.5
