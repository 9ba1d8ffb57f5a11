"""``dep2p stream send``: files to a peer, resumed where an earlier attempt stopped, verified at the end."""

import shlex
import time
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final, TypeVar, TypeVarTuple

import typer

from dep2p.base.concurrency.exception_groups import first_error
from dep2p.cli.commands.stream import receive
from dep2p.cli.framework.command import Invocation, command, group
from dep2p.cli.framework.errors import CliError, describe, show
from dep2p.cli.framework.names import member_label
from dep2p.cli.framework.payloads import RealmOption
from dep2p.cli.framework.progress import Progress
from dep2p.cli.framework.quantities import time_option
from dep2p.cli.framework.render import byte_count, duration
from dep2p.cli.framework.resolve import resolve_peer
from dep2p.errors import HandlerError, NoHandlerError, ServiceNotFoundError, StreamClosedError
from dep2p.errors.codes import EXIT_OK, EXIT_REFUSED, EXIT_TIMEOUT
from dep2p.errors.outside_text import printable
from dep2p.types import PeerId

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

if TYPE_CHECKING:
    from dep2p.cli.commands.stream.partial_file import SourceFile
    from dep2p.client import Client, ClientStream
    from dep2p.protocols.messaging.file_transfer import FileOffer, FileOfferAnswer, FileSender, FileVerdict

_END_S: Final = 5.0
_HASH_BYTES_PER_S_MIN: Final = 20_000_000
_IN_FLIGHT_BYTES: Final = 2_097_152
"""Bytes that the daemon and the transport hold at most when the last one was given to them,"""
_FLIGHT_BYTES_PER_S_MIN: Final = 4_096
"""and the slowest rate at which they arrive."""
"""A slow disk's rate, in bytes per second: it bounds how long the other side reads back its earlier bytes."""


_TIMEOUT_S: Final = 60.0


@dataclass(slots=True)
class FileDestination:
    """The peer that files go to.

    ``name``: the stream's. ``timeout_s``: seconds without progress until an attempt ends. ``realm``: None for the
    daemon's only one.
    """

    client: "Client"
    peer: PeerId
    name: str
    timeout_s: float
    realm: str | None
    is_service: bool = False
    """Whether the first stream chooses ``peer``, which is empty until then."""

    @asynccontextmanager
    async def opened(self) -> "AsyncGenerator[ClientStream, None]":
        """Open a stream for one attempt."""
        if self.is_service and not self.peer:
            async with self.client.stream_any(self.name, realm=self.realm, idle_timeout_s=self.timeout_s) as stream:
                self.peer = stream.peer
                yield stream
            return
        # The nodes' own idle timeouts would cut a longer one short.
        idle_s = self.timeout_s if self.is_service or self.timeout_s > _TIMEOUT_S else None
        async with self.client.stream(self.peer, self.name, realm=self.realm, idle_timeout_s=idle_s) as stream:
            yield stream


@dataclass(frozen=True, slots=True)
class SentFile:
    """The outcome of one file. ``started_at`` is the offset from which it was sent."""

    path: Path
    size: int
    sha256: str
    started_at: int
    seconds: float

    def json(self, peer: str) -> dict[str, object]:
        """The JSON object of a finished file."""
        return {
            "file": str(self.path),
            "name": self.path.name,
            "peer": peer,
            "ok": True,
            "size_bytes": self.size,
            "sha256": self.sha256,
            "started_at_bytes": self.started_at,
            "seconds": round(self.seconds, 3),
            "bytes_per_s": round((self.size - self.started_at) / max(self.seconds, 1e-6)),
        }

    def text(self) -> str:
        """The human-readable line."""
        rate = byte_count((self.size - self.started_at) / max(self.seconds, 1e-6))
        line = (
            f"{self.sha256}  {printable(self.path.name)}  {byte_count(self.size)} in {duration(self.seconds)}, {rate}/s"
        )
        return line + (f", resumed at {byte_count(self.started_at)}" if self.started_at else "")


def send(
    run: Invocation,
    peer_text: Annotated[str, typer.Argument(help="Peer id, or an abbreviation of a known one.", metavar="PEER")],
    files: Annotated[list[Path], typer.Argument(help="The files to send.", metavar="FILE...")],
    name: Annotated[
        str | None, typer.Option("--name", help="Stream name, if the receiver does not use the default.")
    ] = None,
    timeout: Annotated[
        float, time_option("--timeout", "-t", help="Give up after this long without progress.", min=0.1)
    ] = _TIMEOUT_S,
    any_: Annotated[
        bool,
        typer.Option("--any", help="PEER is the name of a service: send each file to any free member that offers it."),
    ] = False,
    realm: RealmOption = None,
) -> int:
    """Send files to a peer that runs `dep2p stream receive`."""
    from dep2p.protocols.messaging.file_transfer import PROTOCOL_NAME, check_file_name

    if any_ and name is not None:
        raise CliError("--any and --name cannot be combined: the service's name takes the place of PEER", "D1001")
    stream_name = peer_text if any_ else name or PROTOCOL_NAME
    for path in files:
        try:
            check_file_name(path.name)
        except ValueError as error:
            raise CliError(f"{path}: {error}", "D1001", tries=("rename or copy the file first",)) from None

    async def body(client: "Client") -> int:
        peer = PeerId("") if any_ else await resolve_peer(client, peer_text)
        worst = EXIT_OK
        for path in files:
            destination = FileDestination(client, peer, stream_name, timeout, realm, is_service=any_)
            try:
                sent = await send_file(run, destination, path)
            except Exception as error:
                if len(files) == 1:
                    raise
                failure = describe(error)
                show(failure, json=run.json)
                worst = worst or failure.exit_code
                continue
            if run.json:
                run.emit(sent.json(destination.peer))
            else:
                run.print(sent.text() + (f", to {member_label(destination.peer)}" if any_ else ""))
        return worst

    return run.with_client(body)


async def send_file(run: Invocation, destination: FileDestination, path: Path) -> SentFile:
    """Send one file. Raises :class:`CliError` and what the client raises."""
    from dep2p.cli.commands.stream.partial_file import SourceFile
    from dep2p.protocols.messaging.file_transfer import FileOffer, FileVerdict, FileVerdictCode

    source = SourceFile(path)
    try:
        offer = FileOffer(path.name, source.size, source.mtime_ns)
        outcome = await _attempt(run, destination, source, offer)
        if isinstance(outcome, FileVerdict) and outcome.code is FileVerdictCode.EXISTS:
            # It may be this same file, from a transfer whose end we did not see: send the digest and ask again.
            digest = await _in_thread(source.seek_hashed, source.size)
            offer = FileOffer(path.name, source.size, source.mtime_ns, digest)
            outcome = await _attempt(run, destination, source, offer)
        if isinstance(outcome, FileVerdict):
            raise _refusal(path, destination.peer, outcome)
        return outcome
    finally:
        source.close()


async def _attempt(
    run: Invocation, destination: FileDestination, source: "SourceFile", offer: "FileOffer"
) -> "SentFile | FileVerdict":
    from dep2p.protocols.messaging.file_transfer import PROTOCOL_NAME, FileSender

    progress = Progress(printable(offer.name), offer.size, shown=not run.quiet and not run.json)
    sending = _Sending(source, FileSender(offer), destination.timeout_s, progress)
    name = destination.name
    try:
        async with destination.opened() as stream:
            return await sending.run(stream)
    except ServiceNotFoundError as error:
        receiving = f"dep2p stream receive DIR --name {shlex.quote(name)} --group GROUP"
        raise CliError(str(error), "D5017", tries=(f"start this on a member: {receiving}",)) from None
    except NoHandlerError:
        receiving = "dep2p stream receive DIR" + ("" if name == PROTOCOL_NAME else f" --name {shlex.quote(name)}")
        raise CliError(
            f"{member_label(destination.peer)} is not receiving files"
            + ("" if name == PROTOCOL_NAME else f" under the name {name!r}"),
            "D5003",
            tries=(f"start this on the peer: {receiving}",),
        ) from None
    except HandlerError:  # it is a StreamClosedError too, but sending again would not help
        raise
    except (StreamClosedError, TimeoutError) as error:
        what = "made no progress" if isinstance(error, TimeoutError) else "ended before it was confirmed"
        raise CliError(
            f"sending {offer.name} {what} (after {byte_count(sending.sent_up_to)} of {byte_count(offer.size)})",
            "D6001",
            exit_code=EXIT_TIMEOUT,
            cause=str(error) or f"no data was transferred for {destination.timeout_s:g} s",
            tries=("the same command again: it resumes where it stopped",),
        ) from None
    finally:
        progress.clear()


class _Sending:
    """One attempt to send one file over one stream."""

    def __init__(self, source: "SourceFile", core: "FileSender", timeout_s: float, progress: Progress) -> None:
        self._source = source
        self._core = core
        self._timeout_s = timeout_s
        self._progress = progress
        self._early: FileVerdict | None = None
        self.sent_up_to = 0

    async def run(self, stream: "ClientStream") -> "SentFile | FileVerdict":
        """Run the whole exchange. Raises TimeoutError, StreamClosedError, CliError, ProtocolError."""
        import anyio

        from dep2p.protocols.messaging.file_transfer import FileVerdict

        started_s = time.monotonic()
        offer = self._core.offer
        await stream.send(self._core.first_item())
        answer = await self._next(stream)
        if isinstance(answer, FileVerdict):
            return answer
        mine = await _in_thread(self._source.seek_hashed, answer.offset)
        start = answer.offset if mine == answer.sha256 else 0
        if start != answer.offset:
            await _in_thread(self._source.seek_hashed, 0)
        self.sent_up_to = start
        self._progress.restart(start)
        await stream.send(self._core.start_item(start))
        verdict = await self._send_data(stream)
        if not verdict.ok:
            return verdict
        with anyio.move_on_after(_END_S):
            async for _ in stream:
                pass  # the receiver's end, so that leaving the block is no abort
        digest = self._source.digest()
        if verdict.sha256 != digest:
            raise CliError(f"{offer.name}: the receiver confirmed a checksum that differs from the one sent", "D6007")
        return SentFile(self._source.path, offer.size, digest.hex(), start, time.monotonic() - started_s)

    async def _send_data(self, stream: "ClientStream") -> "FileVerdict":
        """Send the data and then END, while listening for a refusal; return the verdict."""
        import anyio

        verdicts: list[FileVerdict] = []
        try:
            async with anyio.create_task_group() as tasks:

                async def listen() -> None:
                    verdicts.append(await self._verdict(stream))
                    tasks.cancel_scope.cancel()

                tasks.start_soon(listen)
                async with anyio.create_task_group() as watched:
                    watched.start_soon(self._watch, stream)
                    await self._send_all(stream)
                    watched.cancel_scope.cancel()
                hash_s = self._core.offer.size / _HASH_BYTES_PER_S_MIN
                await anyio.sleep(self._timeout_s + hash_s + _IN_FLIGHT_BYTES / _FLIGHT_BYTES_PER_S_MIN)
                raise TimeoutError("the receiver did not confirm")
        except ExceptionGroup as group:
            raise first_error(group) from None
        return verdicts[0]

    async def _watch(self, stream: "ClientStream") -> None:
        """Raise TimeoutError when the daemon accepts no data for ``timeout_s``."""
        import anyio

        while True:
            seen = stream.sent_bytes
            await anyio.sleep(self._timeout_s)
            if stream.sent_bytes == seen:
                raise TimeoutError

    async def _send_all(self, stream: "ClientStream") -> None:
        left: int = self._core.offer.size - self.sent_up_to
        while left:
            batch: list[bytes] = await _in_thread(self._source.read_batch, left)
            for data in batch:
                await stream.send(self._core.data_item(data))
            count: int = sum(map(len, batch))
            left -= count
            self.sent_up_to += count
            self._progress.add(count)
        await _in_thread(self._source.check_unchanged)
        await stream.send(self._core.end_item(self._source.digest()))
        await stream.send_eof()

    async def _verdict(self, stream: "ClientStream") -> "FileVerdict":
        from dep2p.errors import ProtocolError
        from dep2p.protocols.messaging.file_transfer import FileVerdict

        async for item in stream:
            event = self._core.on_item(item)
            if isinstance(event, FileVerdict):
                return event
            raise ProtocolError("file transfer: unexpected second answer")
        raise StreamClosedError("the receiver closed the stream")

    async def _next(self, stream: "ClientStream") -> "FileOfferAnswer | FileVerdict":
        import anyio

        with anyio.fail_after(self._timeout_s + self._core.offer.size / _HASH_BYTES_PER_S_MIN):
            async for item in stream:
                return self._core.on_item(item)
        raise StreamClosedError("the receiver closed the stream before it answered")


async def _in_thread(function: Callable[[*Ts], T], *arguments: *Ts) -> T:
    import anyio.to_thread

    return await anyio.to_thread.run_sync(function, *arguments)


def _refusal(path: Path, peer: str, verdict: "FileVerdict") -> CliError:
    from dep2p.protocols.messaging.file_transfer import FileVerdictCode

    tries: tuple[str, ...]
    code = "D6009"
    if verdict.code is FileVerdictCode.CHECKSUM:
        code, tries = "D6007", ("send it again",)
    elif verdict.code is FileVerdictCode.NO_SPACE:
        tries = ("the same command again when there is room: it resumes where it stopped",)
    elif verdict.code is FileVerdictCode.EXISTS:
        tries = ("rename the file", "the receiver may use --force")
    elif verdict.code is FileVerdictCode.BUSY:
        tries = ("wait for the other transfer to end",)
    else:
        tries = ("check the receiver's output",)
    return CliError(
        f"{member_label(peer)} did not accept {path.name}",
        code,
        exit_code=None if code == "D6007" else EXIT_REFUSED,
        cause=printable(verdict.text) or verdict.code.value,
        tries=tries,
    )


def register(app: typer.Typer) -> None:
    """Add the group ``stream``."""
    sub = group(app, "stream", "Send and receive files of any size.")
    command(
        sub,
        "send",
        examples=[
            ("dep2p stream send f3Qa video.mkv", "prints the SHA-256 when the receiver has verified and stored it"),
            ("dep2p stream send f3Qa *.csv --json", "one JSON object per file"),
        ],
        notes="If either side interrupts a transfer, run the same command again: the receiver keeps what "
        "arrived, both sides compare the checksum of that part, and only the rest is sent.",
    )(send)
    receive.register(sub)
