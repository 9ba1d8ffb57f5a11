"""The verbs of the blocking client, against a daemon."""

import asyncio
import copy
import gc
import inspect
import pickle
import queue
import sqlite3
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from itertools import count, islice

import pytest
import trio

import dep2p.client
from dep2p import Realm
from dep2p.sync import (
    Client,
    ClientPushedMessage,
    ConfigError,
    ControlError,
    DaemonUnreachableError,
    HandlerError,
    InvalidBodyError,
    NoPeersSubscribedError,
    QueueNotFoundError,
    RequestTimeoutError,
    TopicMessage,
    create_outbox,
    timeout,
)

pytestmark = pytest.mark.real
WAIT_S = 60


def serve_echo(client, name):
    client.on_request(name, group="echo")(lambda request: request.body)
    client.handlers_ready()


def test_threads_share_a_client_and_each_gets_its_own_answers(client, me):
    serve_echo(client, "threads")
    bodies = [b"%d" % number for number in range(200)]
    with ThreadPoolExecutor(8) as threads:
        assert list(threads.map(lambda body: client.request(me, "threads", body), bodies)) == bodies


def test_frequent_calls_need_no_second_thread(client, data_dir, me):
    serve_echo(client, "direct")
    with Client(data_dir=data_dir) as caller:
        assert caller.request(me, "direct", b"a", timeout_s=WAIT_S) == b"a"
        assert caller.request_any("direct", b"b") == b"b"
        caller.notify(me, "direct", b"c")
        assert caller.publish("direct", b"d", on_no_peers="ok").sent_to == ()
        assert caller.request(me, "direct", b"e", idempotent=True, timeout_s=WAIT_S) == b"e"
        assert caller.request_any("direct", b"f", idempotent=True) == b"f"
        assert caller._started is None


@pytest.mark.parametrize("run", [lambda main: asyncio.run(main()), trio.run], ids=["asyncio", "trio"])
def test_it_works_in_a_thread_that_runs_an_event_loop_as_in_a_notebook(run, client, me):
    async def cell():
        serve_echo(client, "notebook")
        return client.request(me, "notebook", b"a"), timeout(WAIT_S)(client.request_any)("notebook", b"b")

    assert run(cell) == (b"a", b"b")


def test_a_handler_may_call_its_client_and_fail(client, me, caplog):
    serve_echo(client, "inner")

    @client.on_request("outer")
    def outer(request):
        if request.body == b"refuse":
            raise HandlerError("refused")
        if request.body == b"exit":
            raise SystemExit
        return client.request(me, "inner", request.body)

    client.handlers_ready()
    assert outer.__name__ == "outer" and not inspect.iscoroutinefunction(outer)
    with pytest.raises(HandlerError, match="refused"):
        client.request(me, "outer", b"refuse")
    with pytest.raises(HandlerError, match="the handler failed"):
        client.request(me, "outer", b"exit")
    assert "SystemExit" in caplog.text
    assert client.request(me, "outer", b"a") == b"a"


def test_a_handler_whose_time_is_over_is_cancelled_in_its_wait(client, me):
    ended = queue.SimpleQueue()

    @client.on_request("late")
    def late(_request):
        try:
            with client.subscribe("silent") as messages:
                next(messages)
        except BaseException as error:
            ended.put(type(error))
            raise

    client.handlers_ready()
    with pytest.raises(RequestTimeoutError):
        client.request(me, "late", b"", timeout_s=1)
    assert ended.get(timeout=WAIT_S) is asyncio.CancelledError


def test_mistakes_are_named_in_the_callers_own_call(client, me):
    async def handler(_request): ...

    with pytest.raises(TypeError, match="plain def"):
        client.on_request("async")(handler)
    with pytest.raises(TypeError, match="topic must be text"):
        client.publish_buffered(1, b"")
    with pytest.raises(TypeError, match="iterable"):
        client.publish_from("topic", b"one message")
    with pytest.raises(TypeError, match="does not accept timeout"):
        Client(timeout=1)
    with pytest.raises(ConfigError, match="HOST:PORT"):
        Client(tcp="nowhere")
    with pytest.raises(QueueNotFoundError), client.queues.consume("missing", "channel"):
        pass


def test_a_refused_handler_ends_the_client_with_its_error(client, data_dir, me):
    client.on_request("taken")(lambda _request: b"")
    client.handlers_ready()
    second = Client(data_dir=data_dir)
    second.on_request("taken")(lambda _request: b"")
    for call in (second.handlers_ready, second.wait_closed, lambda: second.request(me, "taken", b""), second.close):
        with pytest.raises(ControlError, match="taken"):
            call()


def test_a_missing_daemon_fails_each_call_and_not_the_client(tmp_path):
    with Client(tmp_path / "none") as client:
        for call in (client.status, lambda: client.notify("peer", "name", b"")) * 2:
            with pytest.raises(DaemonUnreachableError):
                call()


def test_buffered_and_other_publishes_keep_their_order(client):
    bodies = [b"%d" % number for number in range(1_500)]
    with client.subscribe("ordered", on_full="pause") as messages:
        for body in bodies[:1_400]:
            client.publish_buffered("ordered", body)
        client.publish("ordered", bodies[1_400])
        client.publish_buffered("ordered", bodies[1_401])
        client.flush()
        assert client.publish_from("ordered", bodies[1_402:]).messages == 98
        received = list(islice(messages, len(bodies)))
    assert [each.body for each in received] == bodies
    assert isinstance(received[0], TopicMessage) and isinstance(received[0], dep2p.client.TopicMessage)


@pytest.mark.parametrize("view", [iter, lambda messages: messages.decoded(int)], ids=["bytes", "decoded"])
def test_messages_that_came_together_are_read_without_the_loop(view, client, monkeypatch):
    with client.subscribe("burst") as messages:
        items, calls, start = view(messages), [], client._thread.start_call
        client.publish_from("burst", [b"%d" % number for number in range(200)])
        monkeypatch.setattr(client._thread, "start_call", lambda *given: calls.append(1) or start(*given))
        assert [int(each.body) for each in islice(items, 199)] == list(range(199))
    assert len(calls) < 100 and list(items) == []


def test_the_error_of_a_buffered_publish_is_raised_once(data_dir):
    client = Client(data_dir=data_dir)
    client.publish_buffered("unread", b"")
    with pytest.raises(NoPeersSubscribedError):
        client.flush()
    client.flush()
    with pytest.raises(NoPeersSubscribedError):
        for _ in count():
            client.publish_buffered("unread", b"")
    with suppress(NoPeersSubscribedError):  # of the messages that were on their way during that error
        client.flush()
    client.publish_buffered("unread", b"")
    with pytest.raises(NoPeersSubscribedError):
        client.close()
    for call in (client.status, lambda: client.publish("unread", b""), lambda: client.publish_buffered("unread", b"")):
        with pytest.raises(RuntimeError, match="closed"):
            call()


def test_the_end_of_a_block_or_of_the_client_wakes_a_reader_in_another_thread(client):
    with ThreadPoolExecutor() as threads:
        with client.subscribe("ended") as messages:
            reader = threads.submit(list, messages)
        assert reader.result(WAIT_S) == []
        with client.subscribe("ended") as messages:
            reader, waiter = threads.submit(list, messages), threads.submit(client.wait_closed)
            client.close()
            assert "closed" in str(reader.exception(WAIT_S)) and waiter.result(WAIT_S) is None


def test_a_gathered_message_is_answered(client, data_dir):
    with ThreadPoolExecutor() as threads, client.subscribe("census") as messages:
        outcome = threads.submit(lambda: next(messages).reply(b"here"))
        with client.gather("census", b"", timeout_s=WAIT_S) as answers:
            assert next(answers).body == b"here"
            assert outcome.result(WAIT_S) == "taken"


def test_a_queue_is_filled_by_a_producer_and_consumed_in_both_ways(client):
    jobs = client.queues.create("jobs")
    with jobs.producer(other_brokers=[]) as producer:
        sent = [producer.send(b"%d" % number, key="in order") for number in range(6)]
    assert len({each.wait() for each in sent}) == 6
    with jobs.consume("workers") as messages:
        for message in islice(messages, 3):
            assert not message.expired
            message.finish()
    handled = queue.SimpleQueue()
    with jobs.consumer("workers", handled.put):
        rest = [handled.get(timeout=WAIT_S) for _ in range(3)]
    assert {each.body for each in rest} == {b"3", b"4", b"5"} and isinstance(rest[0], ClientPushedMessage)


def test_a_programs_database_is_used_in_its_own_thread(client):
    rows = client.queues.create("rows")
    database = sqlite3.connect(":memory:")
    create_outbox(database)
    rows.publish_in(database, b"a")

    def bodies():
        yield from (body for (body,) in database.execute("select x'61' union select x'62'"))
        raise LookupError("the program's own")

    with pytest.raises(LookupError, match="own"):
        client.queues.publish_from("rows", bodies())
    database.close()
    assert [each.body for each in client.queues.peek("rows", count=9)] == [b"a", b"b"]


def test_a_client_that_nothing_refers_to_ends_its_thread(data_dir):
    before = set(threading.enumerate())
    Client(data_dir=data_dir).queues.listing()
    gc.collect()
    for thread in set(threading.enumerate()) - before:
        thread.join(WAIT_S)
    assert set(threading.enumerate()) <= before


@dataclass
class Order:
    count: int


def test_payloads_are_typed_by_the_annotations_of_plain_handlers(client, me):
    handled = queue.SimpleQueue()

    @client.on_request("double")
    def double(order: Order) -> Order:
        return Order(2 * order.count)

    def work(message: ClientPushedMessage[Order]) -> None:
        handled.put(message.body)

    client.handlers_ready()
    assert client.request(me, "double", Order(2), response_type=Order) == Order(4)
    with pytest.raises(InvalidBodyError, match="count"):
        client.request(me, "double", {"count": "two"})
    with client.subscribe("orders") as messages:
        client.publish_buffered("orders", Order(1))
        assert next(messages.decoded(Order)).body == Order(1)
    orders = client.queues.create("orders")
    orders.publish(Order(3))
    with orders.consumer("workers", work):
        assert handled.get(timeout=WAIT_S) == Order(3)


def test_a_node_runs_inside_the_program():
    with Client.embedded(Realm.generate("inside"), listen=["/ip4/127.0.0.1/tcp/0"], outbox="memory") as client:
        serve_echo(client, "echo")
        assert client.request(client.peer_id(), "echo", b"a") == b"a"
    with pytest.raises(TypeError, match="has no option lisen"), Client.embedded(lisen=[], outbox="memory"):
        pass


def test_a_late_joiner_gets_the_last_values_in_python_and_in_a_shell(client, data_dir):
    realm = client.realms()[0].name

    def dep2p(*words):
        command = [sys.executable, "-m", "dep2p", *words, "--data-dir", str(data_dir)]
        return subprocess.run(command, capture_output=True, text=True, check=True, timeout=WAIT_S).stdout

    dep2p("queue", "create", "last-values", "--realm", realm, "--capture", "kept.>", "--last-only")
    for topic, body in (("kept.a", b"old"), ("kept.b", b"b"), ("kept.a", b"a")):
        client.publish_reliably(topic, body).wait()
    with client.subscribe("kept.*", last=True) as messages:
        assert [each.body for each in islice(messages, 2)] == [b"b", b"a"]
    assert dep2p("subscribe", "kept.a", "--last", "--count", "1", "--raw") == "a"


def test_a_topic_message_can_be_pickled_and_its_copy_still_blocks(client):
    with client.subscribe("pickled") as messages:
        client.publish("pickled", b"pixels", headers={"size": 6})
        message = next(messages)
    arrived = pickle.loads(pickle.dumps(message))
    assert (arrived.body, arrived.headers, arrived.id) == (b"pixels", {"size": 6}, message.id)
    for copied in (copy.copy(message), copy.deepcopy(message)):
        with pytest.raises(ValueError, match="answer"):
            copied.reply(b"")
