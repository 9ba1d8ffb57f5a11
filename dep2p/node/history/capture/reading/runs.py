"""The fast path of a history reader: it finds the messages of a page that need no separate check for duplicates or
gaps.

A *run* is one author's consecutive messages, whatever their topics, each of which directly follows the one before. If
the message before a run was new and in order, so is the whole run, and the position moves once for all of it. Each
message still passes the checks of signature, filter and right. One that fails a check ends the run, and is read alone.
"""

from collections import deque
from collections.abc import Callable, Iterator
from itertools import takewhile
from typing import NamedTuple

from dep2p.gossipsub.rpc import RpcMessage
from dep2p.node.history.capture.envelope import sender_of
from dep2p.protocols.capture.wire import Row
from dep2p.protocols.rights.right_set import RightKind, RightSet
from dep2p.protocols.rights.seal_mark import is_sealed
from dep2p.topic_types import TopicMessage
from dep2p.types import PeerId

CheckedRows = deque[tuple[Row, RpcMessage | None]]
"""The rows of a page, each with its decoded message, or None if its signature is invalid."""


class MessageRun(NamedTuple):
    """The messages of a run, with their offsets in the log and their seqnos."""

    messages: list[TopicMessage]
    seqs: list[int]
    seqnos: list[int]
    size_bytes: int


class RunFilter(NamedTuple):
    """The conditions on topic, author's rights and storage time that each message of a run must meet."""

    subscribed: str
    is_wanted: Callable[[str], object]
    rights: RightSet
    since_us: int


def messages_of(unread: CheckedRows) -> Iterator[RpcMessage]:
    """Yield the decoded messages of a page, stopping before the first message that lacks a valid signature."""
    for _, message in unread:
        if message is None:
            return
        yield message


def without_own_headers(messages: Iterator[RpcMessage]) -> Iterator[RpcMessage]:
    """Yield the leading messages that have none of dep2p's own headers, and so are ordinary unreliable publishes."""
    return takewhile(lambda each: not each.headers.own_keys, messages)


def take_run(
    before: RpcMessage, candidates: Iterator[RpcMessage], unread: CheckedRows, accepted: RunFilter, peer: PeerId
) -> MessageRun:
    """Remove and return the leading messages of ``unread`` that continue the run of ``before`` and pass ``accepted``.

    ``candidates`` yields the leading messages whose headers allow them in the run.
    """
    subscribed, is_wanted, rights, since_us = accepted
    author, seqno, sender = before.author, int.from_bytes(before.seqno), sender_of(before.author)
    has_all_rights = rights.allows(RightKind.PUBLISH, subscribed)
    messages, seqs, seqnos, size_bytes = list[TopicMessage](), list[int](), list[int](), 0
    for signed, (row, _) in zip(candidates, unread, strict=False):
        topic, body, headers, number = signed.topic, signed.data, signed.headers, int.from_bytes(signed.seqno)
        if signed.author != author or number <= seqno:
            break
        if row[1] < since_us or is_sealed(body) or not is_wanted(topic):
            break
        if not (has_all_rights or rights.allows(RightKind.PUBLISH, topic)):
            break
        seqno = number
        size_bytes += len(body) + headers.size_bytes
        seqs.append(row[0])
        seqnos.append(seqno)
        messages.append(TopicMessage(topic, body, sender, seqno, signed.id, peer, headers, row[1] / 1e6))
    for _ in messages:
        unread.popleft()
    return MessageRun(messages, seqs, seqnos, size_bytes)
