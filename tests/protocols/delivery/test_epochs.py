"""When a restarted sender leaves its stored epoch."""

from dep2p.protocols.delivery.sender import DeliveryPolicy, Outgoing, SendWindow
from dep2p.protocols.delivery.wire import Ack, Hello


def restarted():
    """Messages 1 and 2 are stored and were just sent again; message 3 is held."""
    window = SendWindow(b"old", DeliveryPolicy(), lambda _message: None, next_number=4)
    window.restore([Outgoing(b"", 0, b"", 0.0, number=number) for number in (1, 2, 3)], epoch_end=3)
    window.link_up(0.0)
    assert sent(window) == (Hello(b"old", 0), [1, 2])
    return window


def sent(window):
    hello, messages = window.take(0.0, 1_000)
    return hello, [message.number for message in messages]


def test_held_messages_follow_under_a_new_epoch_when_the_stored_ones_are_settled():
    window = restarted()
    window.on_ack(Ack(2, [(1, 1)]), 1.0)
    assert not window.is_epoch_over
    window.on_ack(Ack(2, [(2, 2)]), 1.0)
    assert window.is_epoch_over
    window.link_down()
    window.begin_epoch(b"new")
    window.link_up(1.0)
    assert sent(window) == (Hello(b"new", 2), [3])


def test_only_an_idle_ack_that_covers_all_stored_messages_ends_the_epoch():
    window = restarted()
    window.on_ack(Ack(1, is_idle=True), 1.0)
    assert not window.is_epoch_over
    window.on_ack(Ack(2), 300.0)
    assert not window.is_epoch_over
    window.on_ack(Ack(2, is_idle=True), 300.0)
    assert window.is_epoch_over
