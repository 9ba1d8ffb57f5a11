"""Rarely used settings, from their variables to what a node then does."""

from random import Random

import pytest
import trio

from dep2p import HandlerError
from dep2p.config.loader import load_config
from dep2p.daemon.queue_settings import queue_settings
from dep2p.daemon.trace_settings import trace_sharing
from dep2p.errors import ConfigError, OverloadedError, SessionFullError
from dep2p.protocols.messaging.retry import RetryPolicy
from dep2p.protocols.sessions.options import SessionOptions
from tests.node.messaging.nodes import sides
from tests.node.pubsub.nodes import joined, pubsub_nodes
from tests.node.sessions.nodes import forever, session_sides


def config_with(section, **settings):
    variables = {f"DEP2P_{section}_{name}".upper(): str(value) for name, value in settings.items()}
    return load_config(environ=variables | {"DEP2P_DATA_DIR": "/nonexistent"})


def limits_with(**settings):
    return config_with("limits", **settings).limits


async def test_a_handlers_error_is_cut(autojump_clock):
    async def refuse(_request):
        raise HandlerError("x" * 500)

    async with sides(limits=limits_with(error_text_bytes_max=100)) as (a, b):
        b.messaging.on_request("refuse", refuse)
        with pytest.raises(HandlerError, match=r"(?<!x)x{100}(?!x)"):
            await a.messaging.request(b.peer, "refuse", b"")


def test_the_wait_before_a_retry_doubles_from_its_start_to_its_limit():
    policy = RetryPolicy(limits_with(request_retry_initial_s=100, request_retry_max_s=250), Random(1))
    for tries_done, most_s in enumerate([100, 200, 250, 250], 1):
        waits_s = [policy.delay_s(OverloadedError("busy"), tries_done) for _ in range(100)]
        assert most_s / 2 <= min(waits_s) and 0.9 * most_s < max(waits_s) <= most_s


@pytest.mark.parametrize("setting", [{"session_items_max": 3}, {"session_bytes_max": "3500"}], ids=str)
async def test_a_session_is_full(autojump_clock, setting):
    async with session_sides(limits=limits_with(**setting)) as (server, client):
        server.serve(forever)
        async with client.service.open(server.peer, "x"):
            for _ in range(3):
                server.session.push_nowait(bytes(1_000))
            with pytest.raises(SessionFullError):
                server.session.push_nowait(bytes(1_000))


def test_a_session_has_the_nodes_timeouts_and_retries():
    options = SessionOptions.of(
        limits_with(session_ack_timeout_s=7, session_retries_max=9, session_resume_timeout_s=11)
    )
    assert (options.ack_timeout_s, options.retries_max, options.resume_timeout_s) == (7, 9, 11)


async def test_a_full_trace_of_pubsub_drops_and_counts(autojump_clock):
    async with pubsub_nodes(2, limits=limits_with(pubsub_trace_items_max=5), trace=True) as nodes:
        topic, _ = await joined(nodes)
        for _ in range(20):
            await topic.publish(b"x")
        assert len(nodes[0].pubsub().traces) == 5
        assert nodes[0].pubsub().counters()["trace_events_dropped_buffer_full"] >= 15


async def test_a_full_trace_of_the_node_drops_and_counts(autojump_clock, tmp_path):
    async with pubsub_nodes(2, limits=limits_with(trace_items_max=5), trace_dir=tmp_path) as nodes:
        topic, _ = await joined(nodes)
        for _ in range(50):
            await topic.publish(b"x")
        await trio.sleep(5)
        assert nodes[0].tracer.status().dropped["buffer full"] > 0


def test_members_read_a_trace_at_the_rate_that_is_set(tmp_path):
    assert trace_sharing(config_with("trace", share_bytes_per_s=5_000).trace, tmp_path).bytes_per_s == 5_000
    with pytest.raises(ConfigError, match=r"share_bytes_per_s.*4096 or more"):
        config_with("trace", share_bytes_per_s=4_095)


def test_a_standby_has_the_lease_that_is_set():
    assert queue_settings(config_with("queues", standby_lease_s=40)).standby_lease_s == 40
    with pytest.raises(ConfigError, match=r"standby_lease_s.*1 to 300"):
        config_with("queues", standby_lease_s=301)
