"""The trace names the daemon's clients."""

import os

import pytest

from tests.compatibility.meanings_setup import node_and_client
from tests.node.tracing.tracing_setup import events_in, of_kind

pytestmark = pytest.mark.real


@pytest.mark.parametrize(
    ("script", "name"), [("/secret/wärme (1)\n.py", "wärme (1).py"), ("/a/app/__main__.py", "app"), ("-c", "python")]
)
async def test_subscriptions_and_consumers_are_named_after_their_program(tmp_path, monkeypatch, script, name):
    monkeypatch.setattr("sys.argv", [script, "--password=x"])
    async with node_and_client() as (_, client), client.subscribe("fire"):
        await client.tracer.start(tmp_path)
        queues = client.queues.of()
        await queues.create("jobs")
        async with queues.consume("jobs", "work") as jobs:
            await queues.publish("jobs", b"x")
            await anext(jobs)
        await client.tracer.stop()
    named = [event["consumer"] for event in of_kind(events_in(tmp_path), "reader", "queue") if "consumer" in event]
    assert named == [f"#1 {name}, pid {os.getpid()}"] * 2
