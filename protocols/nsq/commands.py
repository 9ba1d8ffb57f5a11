"""Commands of a client, from bytes in pieces of any size."""

import struct
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from dep2p.protocols.nsq.errors import NsqError
from dep2p.protocols.nsq.frames import ID_BYTES
from dep2p.protocols.nsq.limits import NsqLimits
from dep2p.protocols.queues.names import check_name

MAGIC: Final = b"  V2"
_SIZE: Final = struct.Struct(">i")
_DIGITS_MAX: Final = 19
PUBLISH_VERBS: Final = (b"PUB", b"MPUB", b"DPUB")


@dataclass(frozen=True, slots=True)
class IdentifyCommand:
    """IDENTIFY, with JSON that is not parsed yet."""

    body: bytes


@dataclass(frozen=True, slots=True)
class SubscribeCommand:
    """SUB."""

    topic: str
    channel: str


@dataclass(frozen=True, slots=True)
class PublishCommand:
    """PUB, MPUB and DPUB."""

    verb: str
    topic: str
    bodies: tuple[bytes, ...]
    delay_ms: int = 0


@dataclass(frozen=True, slots=True)
class Ready:
    """RDY."""

    count: int


class Finish(NamedTuple):
    """FIN."""

    message_id: bytes


class Requeue(NamedTuple):
    """REQ; the delay is cut by the queue's own limit."""

    message_id: bytes
    delay_ms: int


class Touch(NamedTuple):
    """TOUCH."""

    message_id: bytes


@dataclass(frozen=True, slots=True)
class Close:
    """CLS."""


@dataclass(frozen=True, slots=True)
class Nothing:
    """NOP."""


@dataclass(frozen=True, slots=True)
class Authenticate:
    """AUTH."""

    secret: bytes = field(repr=False)


Command = (
    IdentifyCommand
    | SubscribeCommand
    | PublishCommand
    | Ready
    | Finish
    | Requeue
    | Touch
    | Close
    | Nothing
    | Authenticate
)


class _BatchReader:
    """Reads the body of an MPUB as it arrives: a count, and each message with its size before it.

    As in nsqd, these numbers decide where the body ends, and the size that precedes the body does not. Clients rely on
    that: Ruby's leaves the count's four bytes out of it.
    """

    def __init__(self, limits: NsqLimits) -> None:
        self._limits = limits
        self._count = 0
        self.bodies: list[bytes] = []
        self.size_bytes: int = 0
        """Of the messages so far, with their sizes."""

    @property
    def is_complete(self) -> bool:
        return 0 < self._count == len(self.bodies)

    def read(self, data: bytes | bytearray, at: int) -> int:
        """Take the whole messages from ``at`` on, and return where they end. Raises NsqError."""
        while not self.is_complete and len(data) - at >= _SIZE.size:
            (number,) = _SIZE.unpack_from(data, at)
            if not self._count:
                self._count, at = self._checked_count(number), at + _SIZE.size
                continue
            self._check_size(number)
            end = at + _SIZE.size + number
            if end > len(data):
                break
            self.bodies.append(bytes(data[at + _SIZE.size : end]))
            self.size_bytes += end - at
            at = end
        return at

    def cut_off(self, left_bytes: int) -> NsqError:
        """Return the error for a body that has ended this many bytes after what `read` took."""
        if not self._count:
            return NsqError("E_BAD_BODY", "MPUB failed to read message count")
        if left_bytes < _SIZE.size:
            return NsqError("E_BAD_MESSAGE", f"MPUB failed to read message({len(self.bodies)}) body size")
        return NsqError("E_BAD_MESSAGE", "MPUB failed to read message body")

    def _checked_count(self, count: int) -> int:
        most = self._limits.mpub_items_max
        if count <= 0:
            raise NsqError("E_BAD_BODY", f"MPUB invalid message count {count}")
        if count > most:
            raise NsqError("E_BAD_BODY", f"MPUB of {count} messages: {most} may come at once, send several")
        return count

    def _check_size(self, size: int) -> None:
        limits = self._limits
        if size <= 0:
            raise NsqError("E_BAD_MESSAGE", f"MPUB invalid message({len(self.bodies)}) body size {size}")
        if size > limits.message_bytes_max:
            raise NsqError(
                "E_BAD_MESSAGE", f"MPUB message too big {size} > {limits.message_bytes_max}", is_over_limit=True
            )
        if (total := self.size_bytes + _SIZE.size + size) > limits.body_bytes_max:
            raise NsqError("E_BAD_BODY", f"MPUB body too big {total} > {limits.body_bytes_max}")


def split_mpub(body: bytes, limits: NsqLimits) -> tuple[tuple[bytes, ...], int]:
    """Return the messages in the whole body of an MPUB, and the number of bytes that follow them. Raises NsqError."""
    reader = _BatchReader(limits)
    left_bytes = len(body) - reader.read(body, 0)
    if not reader.is_complete:
        raise reader.cut_off(left_bytes)
    return tuple(reader.bodies), left_bytes


class CommandParser:
    """Gives whole commands, in order. After a failure it takes nothing more: all of its failures are fatal."""

    def __init__(self, limits: NsqLimits) -> None:
        self._limits = limits
        self._buffer = bytearray()
        self._scanned: int = 0
        self._has_magic = False
        self._pending: tuple[list[bytes], int] | None = None
        """A command line whose body is awaited, and the size of the body."""
        self._line: list[bytes] | None = None
        """A command line whose body's size is awaited."""
        self._batch: tuple[str, _BatchReader] | None = None
        """The topic of an MPUB whose messages are awaited, and those that have come."""
        self._has_closed = False
        self.verb: bytes = b""
        """The verb of the command that is not complete yet, or has failed; empty between two commands."""
        self.failure: NsqError | None = None
        """The failure after which nothing more is taken; send it behind the answers to the commands before it."""

    @property
    def buffered_bytes(self) -> int:
        """Count the bytes that wait for the rest of their command."""
        return len(self._buffer) + (0 if self._batch is None else self._batch[1].size_bytes)

    def feed(self, data: bytes) -> list[Command]:
        """Return the commands that are complete now. Look at `failure` after them."""
        if self.failure is not None:
            return []
        self._buffer += data
        found: list[Command] = []
        try:
            self._parse(found)
        except NsqError as error:
            self.failure = error
            self._buffer.clear()
            self._batch = None
        return found

    def _take_magic(self) -> bool:
        head = bytes(self._buffer[:4])
        if not MAGIC.startswith(head):
            raise NsqError("E_BAD_PROTOCOL", "")
        if len(head) == 4:
            del self._buffer[:4]
            self._has_magic = True
        return self._has_magic

    def _parse(self, found: list[Command]) -> None:
        if not (self._has_magic or self._take_magic()):
            return
        buffer = self._buffer
        at: int = 0
        try:
            while True:
                if self._pending is not None:
                    line, size = self._pending
                    if len(buffer) - at < size:
                        return
                    self._pending = None
                    body = bytes(buffer[at : at + size])
                    at += size
                    found.append(self._with_body(line, body))
                    self.verb = b""
                elif self._batch is not None:
                    topic, reader = self._batch
                    at = reader.read(buffer, at)
                    if not reader.is_complete:
                        return
                    found.append(PublishCommand("MPUB", topic, tuple(reader.bodies)))
                    self._batch, self.verb = None, b""
                elif self._line is not None:
                    if len(buffer) - at < 4:
                        return
                    (size,) = _SIZE.unpack_from(buffer, at)
                    at += 4
                    self._await_body(self._line, size)
                else:
                    end = buffer.find(b"\n", max(at, self._scanned))
                    if end < 0:
                        self._scanned = len(buffer)
                        if len(buffer) - at > self._limits.line_bytes_max:
                            raise NsqError("E_INVALID", "the command is too long")
                        return
                    self._scanned = 0
                    line_end = end - 1 if end > at and buffer[end - 1] == 13 else end
                    if end - at > self._limits.line_bytes_max:  # with its CR: it may come in another piece
                        raise NsqError("E_INVALID", "the command is too long")
                    parameters = bytes(buffer[at:line_end]).split(b" ")
                    at = end + 1
                    self._take_line(parameters, found)
        finally:
            if at:
                del buffer[:at]
                self._scanned = max(0, self._scanned - at)

    def _take_line(self, line: list[bytes], found: list[Command]) -> None:
        verb = self.verb = line[0]
        plain = _PLAIN.get(verb)
        if plain is not None:
            self._has_closed = self._has_closed or verb == b"CLS"
            is_ignored = self._has_closed and verb == b"RDY"  # nsqd does not read its count
            found.append(Ready(0) if is_ignored else plain(line, self._limits))
            self.verb = b""
            return
        if verb not in _WITH_BODY:
            raise NsqError("E_INVALID", f"invalid command {_shown(verb)}")
        if verb in PUBLISH_VERBS:
            _need(line, 3 if verb == b"DPUB" else 2, "parameters")
            _topic(line)
            if verb == b"DPUB":
                self._delay_ms(line)
        elif verb == b"AUTH" and len(line) != 1:
            raise NsqError("E_INVALID", "AUTH invalid number of parameters")
        self._line = line

    def _await_body(self, line: list[bytes], size: int) -> None:
        self._check_size(line[0], size)
        self._line = None
        if line[0] == b"MPUB":
            self._batch = _topic(line), _BatchReader(self._limits)
        else:
            self._pending = line, size

    def _check_size(self, verb: bytes, size: int) -> None:
        name, limits = verb.decode("ascii"), self._limits
        if verb in (b"PUB", b"DPUB"):
            if size <= 0:
                raise NsqError("E_BAD_MESSAGE", f"{name} invalid message body size {size}")
            if size > limits.message_bytes_max:
                raise NsqError(
                    "E_BAD_MESSAGE", f"{name} message too big {size} > {limits.message_bytes_max}", is_over_limit=True
                )
            return
        if size <= 0:
            raise NsqError("E_BAD_BODY", f"{name} invalid body size {size}")
        if size > limits.body_bytes_max:
            raise NsqError("E_BAD_BODY", f"{name} body too big {size} > {limits.body_bytes_max}")

    def _with_body(self, line: list[bytes], body: bytes) -> Command:
        verb = line[0]
        if verb == b"PUB":
            return PublishCommand("PUB", _topic(line), (body,))
        if verb == b"DPUB":
            return PublishCommand("DPUB", _topic(line), (body,), self._delay_ms(line))
        return IdentifyCommand(body) if verb == b"IDENTIFY" else Authenticate(body)

    def _delay_ms(self, line: list[bytes]) -> int:
        delay_ms = _number(line[2], "DPUB could not parse timeout")
        if delay_ms > self._limits.defer_max_ms:
            raise NsqError("E_INVALID", f"DPUB timeout {delay_ms} out of range 0-{self._limits.defer_max_ms}")
        return delay_ms


_WITH_BODY: Final = (*PUBLISH_VERBS, b"IDENTIFY", b"AUTH")


def _shown(raw: bytes) -> str:
    return raw[:64].decode("ascii", "backslashreplace")


def _need(line: list[bytes], count: int, what: str = "params") -> None:
    if len(line) < count:
        raise NsqError("E_INVALID", f"{line[0].decode('ascii')} insufficient number of {what}")


def _number(raw: bytes, failure: str) -> int:
    """Parse as nsqd does, for which no digits are 0. A huge number is cut, where nsqd's overflows."""
    if raw and not raw.isdigit():
        raise NsqError("E_INVALID", f"{failure} {_shown(raw)}")
    return int(raw.lstrip(b"0")[:_DIGITS_MAX] or b"0")


def _name(raw: bytes, verb: str, what: str, code: str) -> str:
    name = raw.decode("utf-8", "backslashreplace")
    try:
        check_name(name)
    except ValueError:
        raise NsqError(code, f'{verb} {what} name "{_shown(raw)}" is not valid') from None
    return name


def _topic(line: list[bytes]) -> str:
    return _name(line[1], line[0].decode("ascii"), "topic", "E_BAD_TOPIC")


def _message_id(line: list[bytes]) -> bytes:
    if len(line[1]) != ID_BYTES:
        raise NsqError("E_INVALID", "invalid message ID")
    return line[1]


def _subscribe(line: list[bytes], _limits: NsqLimits) -> Command:
    _need(line, 3, "parameters")
    return SubscribeCommand(_topic(line), _name(line[2], "SUB", "channel", "E_BAD_CHANNEL"))


def _ready(line: list[bytes], limits: NsqLimits) -> Command:
    count = _number(line[1], "RDY could not parse count") if len(line) > 1 else 1
    if count > limits.ready_max:
        raise NsqError("E_INVALID", f"RDY count {count} out of range 0-{limits.ready_max}")
    return Ready(count)


def _finish(line: list[bytes], _limits: NsqLimits) -> Command:
    _need(line, 2)
    return Finish(_message_id(line))


def _requeue(line: list[bytes], _limits: NsqLimits) -> Command:
    _need(line, 3)
    message_id = _message_id(line)
    return Requeue(message_id, _number(line[2], "REQ could not parse timeout"))


def _touch(line: list[bytes], _limits: NsqLimits) -> Command:
    _need(line, 2)
    return Touch(_message_id(line))


_PLAIN: Final[dict[bytes, Callable[[list[bytes], NsqLimits], Command]]] = {
    b"SUB": _subscribe,
    b"RDY": _ready,
    b"FIN": _finish,
    b"REQ": _requeue,
    b"TOUCH": _touch,
    b"CLS": lambda _line, _limits: Close(),
    b"NOP": lambda _line, _limits: Nothing(),
}
