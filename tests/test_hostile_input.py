"""Input from another party costs no more than a small multiple of its size. Costs are counted, never timed."""

import contextlib
import json
import sys
import tracemalloc
from dataclasses import dataclass

import pydantic
import pytest
from msgspec import ValidationError, msgpack

from dep2p import InvalidBodyError, decode_body
from dep2p.base.encoding.bounded_json import decode_json
from dep2p.control.calls import PublishCall
from dep2p.control.link import PublishBatchOp, TopicBodies
from dep2p.control.queues import BATCH_ITEMS_MAX, NewQueueBatch
from dep2p.daemon.api.fields import parse_json, parse_line
from dep2p.daemon.api.link.decoding import decode_op
from dep2p.daemon.problems import Problem
from dep2p.protocols.nsq.errors import NsqError
from dep2p.protocols.nsq.identify import parse_identify
from dep2p.protocols.nsq.limits import NsqLimits
from dep2p.protocols.queues.filters import Filter
from dep2p.protocols.rights.right_set import RightSet

SIZE = 400_000


def calls_of(function):
    """Return the number of calls, of Python and of C functions, that a function makes."""
    count = 0

    def note(_frame, event, _argument):
        nonlocal count
        count += event.endswith("call")

    before = sys.getprofile()
    sys.setprofile(note)
    try:
        function()
    finally:
        sys.setprofile(before)
    return count


@contextlib.contextmanager
def within_bytes(most):
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[1] <= most
    finally:
        tracemalloc.stop()


def repeated(item, before=b'{"items":[', after=b"]}"):
    return before + b",".join([item] * (SIZE // (len(item) + 1))) + after


@pytest.mark.parametrize("item", [int, str, float])
@pytest.mark.parametrize("condition", ["in", "= -{}", "< -{}", '< "!{}"', "^= x{}", "*= x{}", "!= 0"])
def test_a_filter_reads_a_list_once_however_many_values_it_wants(condition, item):
    body = json.dumps({"ids": [item(number) for number in range(2_000)]}).encode()

    def calls(wanted):
        numbers = range(1, wanted + 1)
        if condition == "in":
            text = f"body.ids in ({','.join(f'-{each}' for each in numbers)})"
        else:
            text = " or ".join(f"body.ids {condition.format(each)}" for each in numbers)
        return calls_of(lambda: Filter(text).matches(b"", body))

    assert calls(32) < calls(1) + 32 * 200


@pytest.mark.parametrize(
    ("text", "items", "passes"),
    [
        ("body.x in (7, 10)", [1, 10.0], True),
        ('body.x = "10"', [1, 10.0], False),
        ('body.x = "10"', [1, 10], True),
        ("body.x = 10.0", [1, "10"], False),
        ("body.x = 1", [True, "a"], False),
        ("body.x = true", [True, "a"], True),
        ("body.x *= ab", ["xa", "by"], False),
        ("body.x ^= b", ['a"b', "c"], False),
        ("body.x ^= ab", ["aa", "abc", "b"], True),
        ("body.x > 5", [1, "7", "x"], True),
        ('body.x *= ""', [], False),
    ],
)
def test_a_list_passes_a_filter_if_one_of_its_items_does(text, items, passes):
    assert Filter(text).matches(b"", json.dumps({"x": items}).encode()) is passes


class Line(pydantic.BaseModel):
    sku: str
    count: int
    price: float


class Order(pydantic.BaseModel):
    items: list[Line]


class Prices(pydantic.BaseModel):
    items: dict[str, int]


@dataclass
class Shipment:
    order: Order


@pytest.mark.parametrize(
    ("body_type", "body", "field"),
    [
        (Order, repeated(b"{}"), "items[0].sku"),
        (list[Line], repeated(b"0", b"[", b"]"), "[0]"),
        (Prices, json.dumps({"items": {f"k{each}": "" for each in range(SIZE // 12)}}).encode(), "items.k0"),
        (Shipment, repeated(b"0", b'{"order":{"items":[', b"]}}"), "order.items[0]"),
    ],
    ids=["model", "list", "dict", "in a dataclass"],
)
def test_a_typed_body_with_many_faults_is_refused_at_the_first(body_type, body, field):
    with within_bytes(10 * SIZE), pytest.raises(InvalidBodyError) as refused:
        decode_body(body, body_type)
    assert f"`{field}`" in str(refused.value)


def test_a_typed_body_with_many_unknown_fields_is_refused_with_their_number():
    class Closed(pydantic.BaseModel, extra="forbid"):
        pass

    body = json.dumps(dict.fromkeys(map(str, range(40_000)), 0)).encode()
    with within_bytes(10 * SIZE), pytest.raises(InvalidBodyError, match="40000 values are wrong"):
        decode_body(body, Closed)


def test_a_large_typed_body_is_decoded_as_a_small_one_is():
    class Tree(pydantic.BaseModel, str_to_upper=True):
        type: str = pydantic.Field(alias="Type")
        default: dict[str, str] = {"type": "list"}
        children: "list[Tree]" = []

    body = json.dumps({"Type": "a", "children": [{"Type": "b"}] * 200}).encode()
    assert decode_body(body, Tree) == Tree.model_validate_json(body)


DOCUMENTS = {
    "empty objects": repeated(b"{}"),
    "nested lists": repeated(b"[[[[]]]]"),
    "after escapes": repeated(b"[]", rb'{"a":"\\","b":"\"","items":['),
    "in UTF-16": repeated(b"[]", '{"a":"\u2222","items":['.encode()).decode().encode("utf-16"),
    "deep": b"[" * SIZE,
    "a long name": b'{"' + b"a" * SIZE + b'":1}',
}


@pytest.mark.parametrize("document", DOCUMENTS)
@pytest.mark.parametrize(
    "read",
    [lambda raw: parse_line(raw, PublishCall), lambda raw: parse_json(raw).finish(["realm"])],
    ids=["call", "fields"],
)
def test_the_control_api_refuses_json_without_building_it(read, document):
    with within_bytes(8 * SIZE), pytest.raises(Problem):
        read(DOCUMENTS[document])


def test_nsq_refuses_a_dense_identify_without_building_it():
    with within_bytes(8 * SIZE), pytest.raises(NsqError):
        parse_identify(DOCUMENTS["nested lists"], NsqLimits())


def test_a_long_misspelt_right_is_refused_without_comparing_all_of_it():
    with within_bytes(8 * SIZE), pytest.raises(ValueError, match="not a kind"):
        RightSet.parse("a" * SIZE)


def test_brackets_in_strings_and_the_largest_batch_are_not_too_many_containers():
    message = {"body": "", "tags": [], "headers": {"a": [], "b": {"data": "", "encoding": "base64"}}}
    for value in ({"data": '[{"\\' * SIZE}, {"messages": [message] * 4_096}):
        assert decode_json(json.dumps(value).encode()) == value


@pytest.mark.parametrize(
    "call",
    [
        {"op": "publish", "topic": "t", "body": b"", "headers": {"x": [{}] * SIZE}},
        {"op": "publish_batch", "parts": [{"topic": "t", "bodies": [], "headers": {"x": [[]] * 4_000}}] * 100},
        {"op": "publish_batch", "parts": [{}] * SIZE},
    ],
    ids=["headers", "headers of parts", "parts"],
)
def test_the_link_refuses_dense_headers_without_building_them(call):
    payload = msgpack.encode(call)
    with within_bytes(SIZE), pytest.raises(ValidationError):
        decode_op(payload)


def test_the_link_takes_a_large_batch_with_headers_of_every_kind():
    headers = {"a": "x" * 100, "b": [1, True, {"data": "", "encoding": "base64"}]}
    batch = PublishBatchOp([TopicBodies("t", [b"x"], headers=headers), TopicBodies("u", [])] * 1_000)
    assert decode_op(msgpack.encode(batch)) == batch


@pytest.mark.parametrize("headers", [{"path": [[0, 0]] * 20}, {f"h{each}": [0] for each in range(20)}])
def test_the_largest_batch_may_have_lists_in_the_headers_of_each_message(headers):
    raw = json.dumps({"messages": [{"body": "", "headers": headers}] * BATCH_ITEMS_MAX}).encode()
    assert parse_line(raw, NewQueueBatch).messages[-1].headers == headers


@pytest.mark.parametrize(
    "raw",
    [
        repeated(b"{}", b'{"messages":['),
        repeated(b'{"body":"","a":[[],[],[],[],[],[],[],[]]}', b'{"messages":['),
        repeated(b"[]", b'{"messages":[{"body":"","headers":{"a":[', b"]}}]}"),
    ],
    ids=["no messages", "too many messages", "one message"],
)
def test_a_dense_document_that_resembles_a_batch_is_refused_before_it_is_built(raw):
    with within_bytes(10 * SIZE), pytest.raises(Problem, match="arrays and objects"):
        parse_line(raw, NewQueueBatch)
