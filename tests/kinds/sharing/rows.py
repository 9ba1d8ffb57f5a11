"""The rows of the matrix: each object that yields or sends. An item carries a number."""

from collections.abc import Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from math import inf

import anyio

from dep2p import Lagged
from tests.kinds.sharing.cell import NAME, value_of


def number_in_body(item):
    return int(item.body)


def finish(job):
    return job.finish()


@dataclass
class Source:
    block: Callable = None
    """Opens the iterator."""
    put: Callable = None
    """Sends it a number."""
    number: Callable = number_in_body
    finish: Callable = lambda _item: None
    view: Callable = lambda items: items
    confirms: bool = False
    """Whether senders learn that an item was handled."""


@dataclass
class Sink:
    """What arrives from it is collected in `Cell.got`."""

    block: Callable
    send: Callable


async def take(cell, row, items, work_s=0.0, count=inf):
    """Read as a worker does."""
    async for item in await value_of(row.view(items)):
        if isinstance(item, Lagged) or (number := row.number(item)) is None:
            continue
        with anyio.CancelScope(shield=True):
            await cell.work_on(number, work_s)
            await value_of(row.finish(item))
        if not (count := count - 1):
            return


async def put_all(row, numbers):
    for number in numbers:
        await value_of(row.put(number))


async def collect(cell, block, row):
    """Read in the background from now on."""

    async def run():
        async with block as items:
            ready.set()
            await take(cell, row, items)

    ready = anyio.Event()
    cell.start(run)
    await ready.wait()


# The other ends of streams and sessions


async def _stay_in(block, ends):
    async with block as end:
        ends.append(end)
        await anyio.sleep_forever()


async def far_ends(cell, accepting):
    """Let the counterpart accept streams or sessions, and return the list that gets them."""
    ends, ready = [], anyio.Event()

    async def accept():
        async with accepting(NAME) as each:
            ready.set()
            async for end in each:
                ends.append(end)

    cell.start(accept)
    await ready.wait()
    return ends


async def _last(cell, ends):
    assert await cell.comes_true(lambda: ends), "the other end does not open"
    return ends[-1]


def _sending(cell, ends, method):
    async def put(number):
        await getattr(await _last(cell, ends), method)(b"%d" % number)

    return put


def _accepted(cell, accepting, opening, ends):
    @asynccontextmanager
    async def block():
        async with accepting(NAME) as each:
            cell.start(_stay_in, opening(cell.my_id, NAME), ends)
            yield await anext(each)

    return block


def _collect_end(cell, ends, row):
    async def run():
        end = await _last(cell, ends)
        await anyio.sleep(0.5)  # the senders fill their buffer
        await take(cell, row, end)

    cell.start(run)


# Objects that yield


async def plain(cell):
    return Source(partial(cell.me.subscribe, NAME), partial(cell.other.publish, NAME))


async def reliable(cell, **options):
    async def put(number):
        cell.watch(number, await cell.other.publish_reliably(NAME, number))

    return Source(partial(cell.me.subscribe, NAME, **options), put, confirms=True)


async def group(cell):
    return await reliable(cell, group="workers")


async def decoded(cell):
    return replace(await reliable(cell), view=lambda items: items.decoded(int))


async def durable(cell):
    queues = await cell.me.queues.of("test" if cell.opening == "guest" else "team")
    await queues.create("history", {"capture": "kept.>"})
    return Source(partial(cell.me.subscribe, "kept.all", durable=NAME), partial(cell.me.publish, "kept.all"))


async def listen(cell):
    async def put(number):
        cell.watch(number, await cell.other.send(cell.my_id, NAME, number, reliable=True))

    return Source(partial(cell.me.listen, NAME), put, confirms=True)


async def reply(cell):
    put = partial(cell.start, cell.other.request, cell.my_id, NAME)
    return Source(partial(cell.me.reply, NAME), put, finish=lambda request: request.respond(b""))


async def consume(cell):
    jobs = await cell.me.queues.create(NAME)
    return Source(partial(jobs.consume, "workers", max_in_flight=3), jobs.publish, finish=finish)


async def decoded_jobs(cell):
    return replace(await consume(cell), view=lambda items: items.decoded(int))


async def simple_consumer(cell):
    jobs = await cell.me.queues.create(NAME)
    polling = await jobs.simple_consumer("workers")

    class Polled:
        def __aiter__(self):
            return self

        async def __anext__(self):
            while not (found := await polling.receive(1, wait_s=2, invisible_s=4)):
                pass
            return found[0]

    @asynccontextmanager
    async def block():
        yield Polled()

    return Source(block, jobs.publish, finish=polling.ack)


async def opened_stream(cell):
    put = _sending(cell, await far_ends(cell, cell.other.accept), "send")
    return Source(partial(cell.me.stream, cell.other_id, NAME), put, int)


async def accepted_stream(cell):
    ends = []
    return Source(_accepted(cell, cell.me.accept, cell.other.stream, ends), _sending(cell, ends, "send"), int)


def _opening(cell, opening):
    return lambda number: cell.start(_stay_in, opening(cell.my_id, NAME, b"%d" % number), [])


async def new_streams(cell):
    return Source(partial(cell.me.accept, NAME), _opening(cell, cell.other.stream))


async def opened_session(cell):
    put = _sending(cell, await far_ends(cell, cell.other.sessions.accept), "push")
    return Source(partial(cell.me.sessions.open, cell.other_id, NAME), put)


async def served_session(cell):
    ends = []
    block = _accepted(cell, cell.me.sessions.accept, cell.other.sessions.open, ends)
    return Source(block, partial(cell.start, _sending(cell, ends, "request")))


async def new_sessions(cell):
    return Source(partial(cell.me.sessions.accept, NAME), _opening(cell, cell.other.sessions.open))


async def files(cell):
    async def put(number):
        (path := cell.folder / str(number)).write_text("text")
        await cell.other.send_file(cell.my_id, path, name=NAME)

    block = partial(cell.me.receive_files, cell.folder / "in", name=NAME)
    return Source(block, put, lambda file: int(file.path.name))


async def members(cell):
    async def put(number):
        await cell.other.set_fields({NAME: str(number)})
        while not any(each.fields.get(NAME) == str(number) for each in await cell.me.members()):  # noqa: ASYNC110
            await anyio.sleep(0.1)

    def number(update):
        return int(update.fields[NAME]) if NAME in update.fields else None

    return Source(cell.me.watch_members, put, number)


# Objects that send


async def publish(cell):
    @asynccontextmanager
    async def block():
        async with await cell.me.join(NAME) as topic:
            yield topic

    await collect(cell, cell.other.subscribe(NAME), Source())
    return Sink(block, lambda topic, number: topic.publish(number))


async def publish_buffered(cell):
    @asynccontextmanager
    async def block():
        yield cell.me

    async def send(client, number):
        await client.publish_buffered(NAME, number)
        await client.flush()

    await collect(cell, cell.other.subscribe(NAME), Source())
    return Sink(block, send)


async def producer(cell):
    jobs = await cell.me.queues.create(NAME)

    async def work():
        async with jobs.consume("workers") as messages:
            while True:
                with anyio.move_on_after(1):  # a blocking call cannot be cancelled, only timed out
                    await take(cell, Source(finish=finish), messages)

    cell.start(work)
    return Sink(jobs.producer, lambda opened, number: opened.publish(number))


async def push_consumer(cell):
    async def handle(number: int) -> None:
        cell.got.append(number)

    jobs = await cell.me.queues.create(NAME)
    return Sink(partial(jobs.consumer, "workers", handle, concurrency=3), lambda _, number: jobs.publish(number))


_LARGE_ITEMS = Source(number=lambda item: int(item[:9]))


def _send_large(stream, number):
    """Two of them fill the stream's buffer."""
    return stream.send((b"%d" % number).ljust(600_000))


async def opened_stream_send(cell):
    _collect_end(cell, await far_ends(cell, cell.other.accept), _LARGE_ITEMS)
    return Sink(partial(cell.me.stream, cell.other_id, NAME), _send_large)


async def accepted_stream_send(cell):
    _collect_end(cell, ends := [], _LARGE_ITEMS)
    return Sink(_accepted(cell, cell.me.accept, cell.other.stream, ends), _send_large)


async def session_request(cell):
    ends = await far_ends(cell, cell.other.sessions.accept)
    _collect_end(cell, ends, Source(finish=lambda request: cell.start(ends[0].respond, request.request_id, b"")))
    block = partial(cell.me.sessions.open, cell.other_id, NAME)
    return Sink(block, lambda session, number: session.request(b"%d" % number))


async def session_push(cell):
    _collect_end(cell, ends := [], Source())
    block = _accepted(cell, cell.me.sessions.accept, cell.other.sessions.open, ends)
    return Sink(block, lambda session, number: session.push(b"%d" % number))


# Objects that settle


async def receipt(cell):
    """Return a receipt, and the event that lets its receiver's handler return."""
    gate = anyio.Event()

    async def handle(_number: int) -> None:
        await gate.wait()

    cell.other.target.on_notify(NAME)(handle)
    await cell.other.handlers_ready()
    return await cell.me.send(cell.other_id, NAME, 0, reliable=True), gate


async def job(cell):
    """Return a queue with one job."""
    jobs = await cell.me.queues.create(NAME, {"msg_timeout_s": 4})
    await jobs.publish(0)
    return jobs
