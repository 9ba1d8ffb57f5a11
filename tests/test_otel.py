"""Spans follow a message from node to node."""

import asyncio
import re
import runpy
import tempfile
import time
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

import pytest
import trio.testing
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import NoOpTracerProvider

from dep2p import Node, Realm, Request, sync
from dep2p.client import Client
from dep2p.otel import MessageSpans
from dep2p.testing import MemoryNetwork, open_nodes
from dep2p.types import PeerId
from tests.daemon.processes import DaemonProcess

GUIDE = (Path(__file__).resolve().parents[1] / "docs/howto/monitoring.md").read_text()


def exported(provider: TracerProvider) -> InMemorySpanExporter:
    exporter = InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    return exporter


@pytest.mark.real
def test_the_guides_program_makes_one_chain_of_spans(tmp_path: Path) -> None:
    (tmp_path / "guide.py").write_text(re.findall(r"```python\n(.*?)```", GUIDE, re.DOTALL)[0])
    program = runpy.run_path(str(tmp_path / "guide.py"))
    exporter = exported(program["provider"])
    asyncio.run(program["main"]())
    spans = {f"{span.kind.name} {span.name}": span for span in exporter.get_finished_spans()}
    chain = [
        "CLIENT order",
        "SERVER order",
        "PRODUCER send jobs",
        "CONSUMER process jobs",
        "PRODUCER send shipped",
        "CONSUMER receive shipped",
    ]
    assert sorted(spans) == sorted(chain)
    for above, below in pairwise(spans[name] for name in chain):
        assert above.context and below.parent
        assert (below.parent.trace_id, below.parent.span_id) == (above.context.trace_id, above.context.span_id)


async def use_each_verb(app: Node | Client, own: PeerId) -> None:
    """Each message has one span where it is sent, and one below it where it arrives."""
    exporter, handled, before = exported(provider := TracerProvider()), trio.Semaphore(0), type(app).publish

    async def greet(request: Request) -> bytes:
        return str(request.headers.get("tenant")).encode()

    async def take(message: object) -> None:
        handled.release()

    with MessageSpans(provider).instrument(type(app)):
        with pytest.raises(ValueError, match="each once"), MessageSpans().instrument(type(app)):
            pass
        assert app.on_request("greet", group="all")(greet) is greet
        app.on_notify("news")(take)
        if isinstance(app, Client):
            await app.handlers_ready()
        assert await app.request(own, name="greet", body=b"", headers={"tenant": "a"}) == b"a"
        await app.request_any("greet", b"")
        await app.notify(own, "news", b"")
        await app.send(own, "news", b"", reliable=False)
        await app.send(own, "news", b"", reliable=True)
        async with app.subscribe("chat") as chat:
            await (await app.join("chat")).publish(b"", on_no_peers="ok")
            await anext(chat)
        jobs = await app.queues.create("jobs")
        await jobs.publish_many([b"1"])
        await app.queues.publish_once("jobs", b"2", "two")
        async with app.queues.producer("jobs") as producer:
            await producer.publish(b"3")
        async with jobs.consume("workers", count=1) as messages:
            async for message in messages:
                await message.finish()
        async with jobs.consumer("workers", take):
            for _ in range(5):
                await handled.acquire()
    assert type(app).publish is before
    spans = exporter.get_finished_spans()
    roots = {span.context.span_id: span.name for span in spans if span.context and not span.parent}
    assert sorted((roots.pop(span.parent.span_id), span.name) for span in spans if span.parent) == [
        *[("greet", "greet")] * 2,
        ("send chat", "receive chat"),
        *[("send jobs", "process jobs")] * 2,
        ("send jobs", "receive jobs"),
        *[("send news", "process news")] * 3,
    ]
    assert not roots


async def test_an_instrumented_node_has_spans_for_each_verb(autojump_clock: trio.testing.MockClock) -> None:
    async with open_nodes(1) as (node,):
        with trio.fail_after(600):
            await use_each_verb(node, node.peer_id)


@pytest.mark.real
async def test_an_instrumented_client_has_them_too_and_sends_no_header_to_the_public_network() -> None:
    with (
        tempfile.TemporaryDirectory(prefix="dep2p-") as folder,
        closing(DaemonProcess(Path(folder), "--set", "pubsub.public=true")) as daemon,
    ):
        async with Client.open(daemon.wait_ready(90).socket) as client:
            await client.join_realm(Realm.generate("team"))
            await use_each_verb(client, PeerId((await client.status()).peer_id))
            exporter = exported(provider := TracerProvider())
            with MessageSpans(provider).instrument(Client):
                await client.publish("world", b"", public=True, on_no_peers="ok")
                await (await client.join("world", public=True)).publish(b"", on_no_peers="ok")
            assert [span.name for span in exporter.get_finished_spans()] == ["send world"] * 2


@dataclass
class Message:
    headers: dict[str, object]


@pytest.mark.parametrize(
    "header", [b"\xff", 7, [1], "00-nonsense", f"00-{'1' * 32}-{'1' * 16}-01{' ' * 600}"], ids=range(5)
)
def test_a_bad_header_begins_a_new_trace_and_an_error_marks_the_span(header: object) -> None:
    exporter = exported(provider := TracerProvider())
    with pytest.raises(KeyError), MessageSpans(provider).process("jobs", Message({"traceparent": header})):
        raise KeyError
    (span,) = exporter.get_finished_spans()
    assert span.parent is None and not span.status.is_ok and (span.attributes or {})["error.type"] == "KeyError"


def test_without_a_provider_a_message_gets_no_header() -> None:
    with MessageSpans(NoOpTracerProvider()).send("jobs") as headers:
        assert headers == {}


@pytest.mark.real
def test_a_blocking_client_continues_the_trace_in_its_handlers_threads() -> None:
    exporter = exported(provider := TracerProvider())
    with (
        MessageSpans(provider).instrument(sync.Client),
        sync.Client.embedded(Realm.generate("team"), outbox="memory") as client,
    ):
        client.on_message("news")(lambda _message: None)
        client.on_request("order")(lambda _request: client.publish("news", b"").id)
        client.handlers_ready()
        client.request(client.peer_id(), "order", b"")
    spans = sorted(exporter.get_finished_spans(), key=lambda span: span.start_time or 0)
    assert [span.name for span in spans] == ["order", "order", "send news", "process news"]
    for above, below in pairwise(spans):
        assert above.context and below.parent and below.parent.span_id == above.context.span_id


def test_a_tracer_or_an_instance_is_refused_with_the_remedy(tmp_path):
    with pytest.raises(TypeError, match="must be a TracerProvider"):
        MessageSpans(NoOpTracerProvider().get_tracer("app"))
    with pytest.raises(TypeError, match="give the class"), MessageSpans().instrument(sync.Client(data_dir=tmp_path)):
        pass


@asynccontextmanager
async def instrumented(kind):
    exporter = exported(provider := TracerProvider())
    with MessageSpans(provider).instrument(kind):
        if kind is Node:
            async with open_nodes(1) as (node,):
                yield node, exporter
        else:
            host = MemoryNetwork().host()
            async with Client.embedded(
                Realm.generate("shop"), host=host, identity=host.identity, outbox="memory"
            ) as client:
                yield client, exporter


def errors_of_jobs(exporter):
    spans = [each for each in exporter.get_finished_spans() if each.name == "process jobs"]
    assert all(each.status.is_ok != ("error.type" in each.attributes) for each in spans)
    return [each.attributes.get("error.type") for each in spans]


@pytest.mark.parametrize("kind", [Node, Client])
@pytest.mark.parametrize(("limit_s", "error"), [(10, "timeout"), (25, "timeout"), (900, None)])
async def test_a_job_that_times_out_is_an_error_and_one_that_a_stop_cancels_is_none(
    autojump_clock, kind, limit_s, error
):
    async def hang(_job):
        await trio.sleep_forever()

    async with instrumented(kind) as (app, exporter):
        jobs = await app.queues.create("jobs", {"msg_timeout_s": 10, "msg_timeout_max_s": limit_s, "max_attempts": 1})
        await jobs.publish(b"go")
        async with jobs.consumer("workers", hang):
            await trio.sleep(40)
    assert errors_of_jobs(exporter) == [error]


@pytest.mark.real
def test_a_blocking_job_that_outlasts_its_time_is_an_error():
    def overrun(job):
        while not job.expired:
            time.sleep(0.05)
        time.sleep(1)  # it may have been warned early

    exporter, host = exported(provider := TracerProvider()), MemoryNetwork().host()
    with (
        MessageSpans(provider).instrument(Client),
        sync.Client.embedded(Realm.generate("shop"), host=host, identity=host.identity, outbox="memory") as client,
    ):
        jobs = client.queues.create("jobs", {"msg_timeout_s": 1, "msg_timeout_max_s": 1})
        jobs.publish(b"go")
        with jobs.consumer("workers", overrun):
            while not errors_of_jobs(exporter):
                time.sleep(0.05)
    assert errors_of_jobs(exporter)[0] == "timeout"


@pytest.mark.parametrize("kind", [Node, Client])
async def test_a_handler_that_forwards_its_headers_gets_its_outgoing_span(autojump_clock, kind):
    async with instrumented(kind) as (app, exporter):

        @app.on_request("front", group="all")
        async def front(request: Request) -> bytes:
            return await app.request_any("back", b"", headers=request.headers)

        @app.on_request("back", group="all")
        async def back(request: Request) -> bytes:
            return str(request.headers["tenant"]).encode()

        assert await app.request_any("front", b"", headers={"tenant": "a"}) == b"a"
    spans = exporter.get_finished_spans()
    assert [each.name for each in spans] == ["back", "back", "front", "front"]
    assert all(below.parent.span_id == above.context.span_id for below, above in pairwise(spans))
