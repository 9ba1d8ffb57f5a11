"""Filters on the key and the body, and what a node says when its broker is too old for a filter or an option."""

import pytest

from dep2p.errors import ProtocolError
from dep2p.protocols.queues.attributes import encode_options
from dep2p.protocols.queues.filters import Filter
from dep2p.protocols.queues.options import QueueOptions, compact_options
from dep2p.protocols.queues.wire.admin import explained_refusal
from dep2p.protocols.rights.seal_mark import MARK

ATTRIBUTES = encode_options(key="eu-7", tags=["red"], headers={"size": 9, "text": "10", "a.b": 1})
BODY = b'{"total": 100.0, "id": 9007199254740993, "paid": true, "no": null, "items": [{"sku": "a1"}], "at": ["x", "y"]}'


@pytest.mark.parametrize(
    ("text", "verdict"),
    [
        ("key ^= eu- and (body.total >= 100 or tag = blue)", True),
        ("tag = red or tag = blue and key = us", True),
        ("(tag = red or tag = blue) and key = us", False),
        ("not (key = us or body.total < 100)", True),
        ("body.total = 100", True),
        ("body.total > 100", False),
        ("body.id = 9007199254740992", False),
        ("body.paid = true", True),
        ("body.paid > 0", False),
        ("body.no = null", False),
        ("body.items.0.sku in (a1, a2)", True),
        ("body.items.1.sku != a1", True),
        ("body.total.more < 1", False),
        ("body.at = y", True),
        ("body *= sku", True),
        ("header.size < 10 and header.text > 9", True),
        ('header.text > "9"', False),
        ("header.a.b = 1", True),
    ],
)
def test_conditions(text, verdict):
    assert Filter(text).matches(ATTRIBUTES, BODY) is verdict


@pytest.mark.parametrize("body", [b"", b"\xff", b'{"a": "\xff"}', b"[" * 100_000, b'{"a": 1e999}', b"7"], ids=range(6))
def test_a_body_that_is_no_json_object_has_no_fields(body):
    assert not Filter("body.a > 0").matches(b"", body)
    assert Filter("body.a != 0").matches(b"", body)


def test_a_sealed_body_is_not_filtered_out():
    sealed = MARK + bytes(200)
    assert Filter("body.a = 1").matches(ATTRIBUTES, sealed)
    assert Filter("not body.a != 1").matches(ATTRIBUTES, sealed)
    assert not Filter("body.a = 1 and tag = blue").matches(ATTRIBUTES, sealed)


def test_the_refusals_of_an_older_broker_name_its_age():
    refusal = ProtocolError("the filter 'key = a' is wrong at 'key': expected tag or header.NAME")
    assert "too old for the filter" in str(explained_refusal(refusal, "key = a"))
    assert explained_refusal(refusal, "kye = a") is refusal
    assert "too old" in str(explained_refusal(ProtocolError("there is no option 'compression' of a queue: there are")))
    assert "compression" not in compact_options(QueueOptions())
