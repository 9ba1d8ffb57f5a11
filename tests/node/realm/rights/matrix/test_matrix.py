"""Crosses every right with every operation and every way in. `needs.py` says what each operation needs.

A call must be denied exactly when its caller lacks that, and no answer may show a secret that its caller must not read.
"""

import ast
import re
from pathlib import Path
from typing import get_args

import pytest

import dep2p
from dep2p.config.mqtt import MqttConfig
from dep2p.daemon.api.app import all_routes
from dep2p.daemon.nsq import http as nsq_http
from dep2p.daemon.nsq.listeners import ListenerKind
from dep2p.protocols.nsq import commands as nsq_commands
from dep2p.protocols.queues.admin import operation_of
from dep2p.protocols.queues.operations.catalog import OPERATIONS
from dep2p.protocols.rights.member_rights import REQUESTS_OF_EVERY_MEMBER, REQUESTS_OF_OBSERVERS
from tests.effort import IS_FULL_RUN
from tests.node.realm.rights.matrix import needs
from tests.node.realm.rights.matrix.ways import WAYS, HttpWay, link_operations, route_needs
from tests.node.realm.rights.matrix.world import OF_QUEUE, OF_TOPIC, holders, holds, open_world

HOLDERS = holders()
_LISTENING = re.compile(r"(SocketListener|create_server|open_tcp_listeners|open_ssl_over_tcp_listeners|serve_tcp)\(")


def listeners():
    """Return the public functions that open a listening socket, by themselves or through a private one."""
    root, found = Path(dep2p.__file__).parent, {f"[nsq] {kind}" for kind in get_args(ListenerKind)}
    short_form = dict.fromkeys(set(MqttConfig.__slots__) - {"listeners"}, "on")  # the list has the same kinds
    found |= {f"[mqtt] {kind}" for kind in MqttConfig(**short_form).addresses}
    for path in root.rglob("*.py"):
        name = path.relative_to(root).as_posix()
        if name.startswith(("host/", "testing/")) or not _LISTENING.search(text := path.read_text()):
            continue  # the listeners of the host lead to `PEER_PROTOCOLS`
        nodes = [each for each in ast.walk(ast.parse(text)) if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef)]
        sources = {each.name: ast.unparse(each.body) for each in nodes}
        opening = {each for each, source in sources.items() if _LISTENING.search(source)}
        for private in [each for each in opening if each.startswith("_")]:
            if callers := {each for each, source in sources.items() if re.search(rf"\b{private}\b", source)}:
                opening = opening - {private} | callers
        found |= {f"{name}: {each}" for each in opening}
    return found


@pytest.mark.parametrize(
    ("in_source", "with_rows"),
    [
        pytest.param(lambda: [each.name for each in all_routes()], route_needs(), id="ROUTES"),
        pytest.param(lambda: map(operation_of, OPERATIONS), needs.QUEUE_OPERATIONS, id="QUEUE_OPERATIONS"),
        pytest.param(link_operations, needs.LINK_OPERATIONS, id="LINK_OPERATIONS"),
        pytest.param(
            lambda: map(bytes.decode, (*nsq_commands._WITH_BODY, *nsq_commands._PLAIN)),
            needs.NSQ_COMMANDS,
            id="NSQ_COMMANDS",
        ),
        pytest.param(lambda: map(" ".join, nsq_http._ROUTES), needs.NSQD_ROUTES, id="NSQD_ROUTES"),
        pytest.param(lambda: map(" ".join, nsq_http._LOOKUPD_ROUTES), needs.NSQLOOKUPD_ROUTES, id="NSQLOOKUPD_ROUTES"),
        pytest.param(listeners, needs.LISTENERS, id="LISTENERS"),
    ],
)
def test_every_operation_and_listener_has_its_line_in_needs_py(in_source, with_rows):
    assert set(in_source()) == set(with_rows)


async def test_every_protocol_and_own_request_of_a_node_has_its_line_in_needs_py(autojump_clock, tmp_path):
    async with open_world(tmp_path) as world:
        assert world.own_names | {*REQUESTS_OF_EVERY_MEMBER, *REQUESTS_OF_OBSERVERS} == set(needs.OWN_NAMES)
        served = {re.sub(r".[0-9a-f]{64}", "", each).split("/")[-2] for each in world.hub.host.handlers}
        assert served == set(needs.PEER_PROTOCOLS)
    assert {call for calls in needs.PEER_PROTOCOLS.values() for call in calls} <= set(needs.MEMBER_CALLS)
    assert set(needs.LISTENERS.values()) == set(WAYS) - {"certificate", "over-realm"}


@pytest.mark.long_except(
    *(f"{way_in}-one kind" for way_in in WAYS if way_in not in ("over-realm", "http", "mqtt")),
    "nsq-corners",
    "mqtt-corners",
)
@pytest.mark.timeout(600)
@pytest.mark.parametrize("group", HOLDERS)
@pytest.mark.parametrize("way_in", WAYS)
async def test_a_call_is_denied_exactly_when_a_right_is_missing_and_shows_no_secret(
    autojump_clock, tmp_path, record_property, way_in, group
):
    faults, shown, calls = [], set(), 0
    async with open_world(tmp_path) as world:
        way = WAYS[way_in](world)
        if isinstance(way, HttpWay):
            await way.hold_ids()
        rows = list(way.rows())
        for rights in HOLDERS[group]:
            await way.become(rights)
            for row in rows:
                if not IS_FULL_RUN and not holds(rights, row.tried_with):
                    continue
                calls += 1
                outcome = await row.call()
                if outcome.is_denied == holds(rights, row.need, row.queue):
                    verdict = f"denied ({outcome.seen[:200]})" if outcome.is_denied else "allowed"
                    faults.append(f"{row.name}: {verdict} with {rights}")
                if b"D9001" in outcome.seen or b"INTERNAL_ERROR" in outcome.seen:
                    faults.append(f"{row.name}: an internal error with {rights}")
                for secret, need in world.secrets.items():
                    if outcome.shows(secret):
                        shown.add(secret)
                        if not holds(rights, need):
                            faults.append(f"{row.name}: shows {secret} with {rights}")
                if row.changes_queue and not outcome.is_denied:
                    await world.fill(row.queue, row.is_far)
    record_property("rows", len(rows))
    record_property("calls", calls)
    assert not faults, "\n".join(faults)
    if way_in in ("certificate", "http", "link", "over-realm"):
        assert shown == {OF_TOPIC, OF_QUEUE}, "the search for secrets must find those that a right allows"
