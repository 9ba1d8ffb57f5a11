"""Wrong types and sizes for every parameter of the node's public methods: the node still answers a neighbour."""

from collections.abc import AsyncGenerator, Mapping
from typing import Any, Final

import pytest
import trio
import trio.testing
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st

from dep2p import QueueLimits, Timing
from dep2p.calls.credentials import Realm
from dep2p.node.messaging.service import Messaging, Request
from dep2p.node.node import Node
from dep2p.node.pubsub.topic import Topic
from dep2p.node.queues.public.queues import QueueHandle
from dep2p.node.queues.public.simple_consumer import SimpleConsumer
from dep2p.node.queues.service.realm_queues import RemoteQueues
from dep2p.node.wiring.queues_api import NodeQueues
from dep2p.node.wiring.sessions import Sessions
from tests.node.node_setup import nodes, until_up
from tests.node.wrong_arguments import Wrong, WrongCall, call_wrongly, calls_of, wrong_values

_ENDS: Final = ("open", "drain", "leave_realm", "aclose", "run", "leave", "trace_to")
"""A right call of these ends what the others need."""
_INNER: Final = (
    "ask",
    "ask_broker",
    "publish_to_broker",
    "publish_joined",
    "publish_sequenced_to_broker",
    "open_subscription",
    "open_consumer",
    "following",
)
_TAKES_OBJECTS: Final = (
    "is_off_partition",
    "destinations",
    "relay",
    "publish_in",
    "publish_sequenced",
    "publish_batch",
    "send_encoded",
)
_TAKES_A_CALL: Final = ("request_once", "begin_request", "request_each", "try_stream")
"""The node makes the ``MessageCall`` of these from the arguments of the methods that programs call."""
_OWNERS: Final[dict[str, tuple[type[Any], tuple[str, ...]]]] = {
    "node": (Node, ()),
    "messaging": (Messaging, ("on_request", "on_notify", "on_stream", "can_begin", "report_waiting", *_TAKES_A_CALL)),
    "queues": (NodeQueues, (*_INNER, *_TAKES_OBJECTS)),
    "remote": (RemoteQueues, (*_INNER, *_TAKES_OBJECTS)),
    "handle": (QueueHandle, _TAKES_OBJECTS),
    "simple": (SimpleConsumer, ()),
    "sessions": (Sessions, ()),
    "topic": (Topic, ()),
}
_PATHS: Final = (
    WrongCall("send_file", "path"),
    WrongCall("receive_files", "directory"),
    WrongCall("share_folder", "path"),
    WrongCall("follow_folder", "directory"),
)
"""Any text names a file or would create a directory, and the documented error for a bad one is ``OSError``."""
_CALLS: Final = [
    (owner, call)
    for owner, (cls, but) in _OWNERS.items()
    for call in calls_of(cls, but=(*but, *_ENDS))
    if call not in _PATHS
]


_GivenCall = tuple[tuple[str, WrongCall], Wrong]


@pytest.fixture(scope="module", autouse=True)
def in_a_scratch_directory(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(tmp_path_factory.mktemp("wrong-arguments"))
        yield


async def greet(request: Request) -> bytes:
    return b"hello " + request.body


async def handler(_: object) -> None: ...


def ignore(*_: object) -> None: ...


async def no_messages() -> AsyncGenerator[bytes]:
    empty: tuple[bytes, ...] = ()
    for body in empty:
        yield body


def register(_: object) -> object:
    return ignore


@pytest.mark.filterwarnings(r"ignore:Queues.\w+.(ids|channel)=.* is deprecated")  # a drawn value may be an old form
@settings(
    max_examples=12,
    deadline=None,
    derandomize=True,
    phases=[Phase.generate],
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large, HealthCheck.large_base_example],
)
@given(st.lists(st.tuples(st.sampled_from(_CALLS), wrong_values), min_size=30, max_size=30))
def test_one_wrong_argument_at_a_time_leaves_the_node_at_work(
    calls: list[_GivenCall],
) -> None:
    trio.run(_call_all, calls, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize("owner", _OWNERS)
def test_every_parameter_with_an_object_and_with_much_text(owner: str) -> None:
    calls = [each for each in _CALLS if each[0] == owner]
    assert len(calls) > 3
    values = (object(), "x" * 100_000, b"x" * 70_000)
    given: list[_GivenCall] = [(each, Wrong(value)) for each in calls for value in values]
    trio.run(_call_all, given, clock=trio.testing.MockClock(autojump_threshold=0))


def test_an_option_that_only_handlers_have() -> None:
    given = [(("node", WrongCall("subscribe", "retry_delay_s")), Wrong(1.0))]
    trio.run(_call_all, given, clock=trio.testing.MockClock(autojump_threshold=0))


async def _call_all(calls: list[_GivenCall]) -> None:
    async with nodes(2, Realm.generate("team")) as (a, b):
        await until_up(a, 1)
        a.on_request("greet")(greet)
        b.on_request("greet")(greet)
        await a.queues.create("jobs")
        await b.queues.of().create("jobs")
        owners: dict[str, object] = {
            "node": a,
            "messaging": a.messaging(),
            "queues": a.queues,
            "remote": a.queues.at(b.peer_id),
            "handle": a.queues.at(b.peer_id).queue("jobs"),
            "simple": a.queues.simple_consumer("jobs", "c"),
            "sessions": a.sessions,
            "topic": await a.join("news"),
        }
        for (owner, call), value in calls:
            right = _right(b, "jobs" if owner in ("queues", "remote") else "greet")
            if call.method == "share_folder":
                right = {**right, "path": "."}  # the scratch directory
            await call_wrongly(owners[owner], call, value, right)
        assert await b.request(a.peer_id, "greet", b"a", timeout_s=5) == b"hello a"
        assert await a.request(b.peer_id, "greet", b"b", timeout_s=5) == b"hello b"
        await a.queues.create("after")
        assert await a.queues.publish("after", b"x")
        remote = a.queues.at(b.peer_id)
        await remote.create("after")
        assert await remote.publish("after", b"x")


def _right(other: Node, name: str) -> Mapping[str, Any]:
    return {
        "peer": other.peer_id,
        "host": other.peer_id,
        "durable": "archive",
        "peers": [other.peer_id],
        "name": name,
        "data": b"x",
        "body": b"x",
        "bodies": [b"x"],
        "messages": no_messages(),
        "topic": "news",
        "addr": other.peer_id,
        "addrs": other.listen_addrs(),
        "realm": None,
        "channel": "c",
        "dedup_id": "d",
        "to": "start",
        "schedule": "s",
        "timing": Timing(every_s=3_600),
        "limits": QueueLimits(),
        "delay_s": 1.0,
        "partition": 1,
        "node": "self",
        "group": "c",
        "ids": [1],
        "ready": False,
        "partitions": 2,
        "message_bytes_max": 1_048_576,
        "handler": handler,
        "register": register,
        "on_event": ignore,
        "on_request": None,
        "fn": ignore,
        "session_id": "ab",
        "critical_peers": None,
        "fields": {"load": "1"},
        "message": "handle",
        "seconds": 1.0,
        "invisible_s": 1.0,
        "options": None,
        "path": __file__,
        "directory": "inbox",
    }
