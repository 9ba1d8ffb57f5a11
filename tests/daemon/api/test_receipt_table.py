"""The daemon remembers outcomes without keeping their bodies."""

import weakref

import pytest

from dep2p import Limits
from dep2p.daemon.api.resources.receipts import ReceiptTable
from dep2p.errors import DeliveryUnknownError
from dep2p.node.delivery.receipts import Receipt
from dep2p.protocols.delivery.states import DeliveryState

LIMITS = Limits(delivery_queue_bytes_max=2_000_000)


def receipt(number, body, state=DeliveryState.CREATED):
    return Receipt(b"", 0, body, 0.0, number=number, state=state, peer="ann", name="n")


def test_an_outcome_outlives_its_receipt():
    table, ended = ReceiptTable(LIMITS), receipt(1, bytes(1_000_000), DeliveryState.ACKNOWLEDGED)
    table.add(ended)
    ended = weakref.ref(ended)
    assert ended() is None and table.find("ann:1").state == "acknowledged"


def test_waiting_bodies_are_bounded_and_a_shared_one_counts_once():
    table, body = ReceiptTable(LIMITS), bytes(1_000_000)
    table.add(*[receipt(number, body) for number in range(100)])
    assert len(table) == 100
    for number in range(100, 110):
        table.add(receipt(number, bytes(1_000_000)))
    assert len(table) == 4
    with pytest.raises(DeliveryUnknownError):
        table.find("ann:0")


def test_the_error_for_a_forgotten_receipt_names_a_setting_that_keeps_it():
    receipts = [receipt(number, b"") for number in range(20_000)]
    usual, raised = ReceiptTable(Limits()), ReceiptTable(Limits(delivery_queue_items_max=len(receipts)))
    for each in receipts:
        usual.add(each)
        raised.add(each)
    with pytest.raises(DeliveryUnknownError, match=r"16,384 pending receipts.*limits\.delivery_queue_items_max"):
        usual.find(receipts[0].id)
    assert raised.find(receipts[0].id) is receipts[0]
