"""From an author's headers to a reader's counts, with any losses and any passing of one chain by the other."""

import itertools
from types import SimpleNamespace

from hypothesis import given
from hypothesis import strategies as st

from dep2p.gossipsub.headers import NO_HEADERS
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.node.history.capture.chain import Chain
from dep2p.node.history.capture.chain_links import chain_place, exact_previous
from dep2p.protocols.capture.chains import ReadChains
from dep2p.protocols.capture.position import Position, Step
from dep2p.protocols.capture.wire import decode, encode
from tests.node.history.capture.chains_setup import OF_CLIENT, PATTERN, STREAM, publish

PUBLISHES = st.lists(st.tuples(st.booleans(), st.sampled_from(["a.one", "a.two"]), st.booleans()), max_size=80)


def read(position, message, name):
    seqno = int.from_bytes(message.seqno)
    place = chain_place(message.headers, STREAM, seqno, name)
    step = Step(1, 1, STREAM, seqno, exact_previous(message.headers, PATTERN if name == "a.*" else name), place=place)
    missing = position.missing_before(step, place.previous, is_log_whole=True)
    assert missing or not position.is_late_unreported(step)
    position.take(Step(1, 1, STREAM, seqno, step.previous, follows_gap=missing > 0, place=place))
    return missing


@given(PUBLISHES, st.sampled_from([PATTERN, "a.one", "a.*"]), st.randoms())
def test_gaps_count_the_lost_messages_and_no_others(publishes, name, random):
    notes, lanes, lost, told = {}, ([], []), 0, 0
    last = [(False, "a.one", False), (True, "a.one", False)]
    for seqno, (is_from_client, topic, is_lost) in enumerate(publishes + last, 1):
        message = publish(notes, seqno, topic, is_from_client)
        if name != "a.one" or topic == name:
            lost += is_lost
            if not is_lost:
                lanes[is_from_client].append(message)
    position = Position(chains=ReadChains(is_whole=True))
    while waiting := [each for each in lanes if each]:
        told += read(position, random.choice(waiting).pop(0), name)
        position = decode(encode(position), Position)
    assert told <= lost if name == "a.*" else told == lost


def test_a_loss_is_noticed_after_an_author_has_forgotten_its_indexes():
    position, notes = Position(), {}
    assert read(position, publish({}, 1, "a.one"), PATTERN) == 0
    publish(notes, 2, "a.one")
    assert read(position, publish(notes, 3, "a.one"), PATTERN) == 1


def test_the_seqnos_that_the_previous_release_has_stored_still_link_messages():
    message = publish({f"chain {PATTERN}": (7).to_bytes(8)}, 9, "a.one", is_from_client=True)
    place = chain_place(message.headers, STREAM, 9, PATTERN)
    assert (place.previous, place.index, place.may_pass_previous) == (7, 1, False)


@given(st.lists(st.tuples(st.booleans(), st.lists(st.booleans(), max_size=4)), max_size=8))
def test_refused_commits_leave_the_chains_as_they_were(commits):
    notes, without_refused, seqnos = {}, {}, itertools.count(1)
    chain = Chain(lambda: 1, SimpleNamespace(notes=notes, note=notes.__setitem__, note_all=notes.update))
    for is_refused, senders in [*commits, (False, [False])]:
        messages = [RpcMessage(b"", b"", next(seqnos).to_bytes(8), "a.one", b"") for _ in senders]
        for message, is_from_client in zip(messages, senders, strict=True):
            message.headers = chain.headers(OF_CLIENT if is_from_client else NO_HEADERS, "a.one", [PATTERN], [])
            chain.published(message, [PATTERN])
        for message, is_from_client in zip(messages, senders, strict=True):
            if is_refused:
                chain.refused(message, [PATTERN])
            else:
                expected = publish(without_refused, int.from_bytes(message.seqno), "a.one", is_from_client)
                assert message.headers.encoded == expected.headers.encoded
    assert notes == without_refused
