"""The daemon's log: records are formatted where they arise and written by a thread of their own, so that neither a slow
nor a full disk holds up or ends the daemon. Lines that cannot be kept are dropped and counted."""

import json
import logging
import os
import re
import sys
import threading
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from dep2p.base.seams import time
from dep2p.base.system.files import open_descriptor
from dep2p.config.loader import LogConfig
from dep2p.errors.outside_text import one_line
from dep2p.types import PeerId

_LINES_MAX: Final = 10_000
_LINE_BYTES_MAX: Final = 16_384
_BATCH_LINES: Final = 500
_RECENT_LINES: Final = 500
_RECENT_CHARS: Final = 600
_RETRY_S: Final = 1.0
_CLOSE_TIMEOUT_S: Final = 2.0
_EVENT_WORDS: Final = 10
_PLACEHOLDER: Final = re.compile(r"%[-#0-9.]*[a-z]")
_PEER_ID: Final = re.compile(r"12D3KooW[1-9A-HJ-NP-Za-km-z]{44}")
_RECORD: Final = logging.LogRecord("", 0, "", 0, "", (), None)
_STANDARD: Final = frozenset(_RECORD.__dict__) | {"message", "asctime", "taskName"}


class TextFormatter(logging.Formatter):
    """``2030-01-02T03:04:05.678Z info  dep2p.daemon  ready  peer_id=… listen=…``: one line for each record."""

    def format(self, record: logging.LogRecord) -> str:
        fields = "".join(f"  {name}={_text(value)}" for name, value in extra_of(record).items())
        head = f"{_stamp(record.created)} {record.levelname.lower():<7} {record.name}"
        trace = self.formatException(record.exc_info).splitlines() if record.exc_info else []
        # Indented, so that the text of an exception cannot pass for a line of its own.
        return "\n".join([f"{head}  {one_line(record.getMessage())}{fields}", *(f"  {one_line(x)}" for x in trace)])


class JsonFormatter(logging.Formatter):
    """One JSON object for each record: time, level, logger, event, message, the fields, and any exception."""

    def format(self, record: logging.LogRecord) -> str:
        entry: dict[str, object] = {
            "time": _stamp(record.created),
            "level": record.levelname.lower(),
            "logger": record.name,
            "event": event_name(str(record.msg)),
            "message": record.getMessage(),
        }
        entry |= {f"field_{name}" if name in entry else name: value for name, value in extra_of(record).items()}
        if record.exc_info:
            entry["exception"] = self.formatException(record.exc_info)
        return json.dumps(entry, default=str, separators=(",", ":"))


def event_name(template: str) -> str:
    """Return the name of a kind of line: the first words of its template, without the values.

    >>> event_name("queue %s is full: %.1f s")
    'queue_is_full_s'
    """
    return "_".join(re.findall(r"[a-z0-9]+", _PLACEHOLDER.sub(" ", template).lower().replace("'", ""))[:_EVENT_WORDS])


def extra_of(record: logging.LogRecord) -> Mapping[str, object]:
    """Return the fields that the caller gave with ``extra``."""
    return {name: value for name, value in record.__dict__.items() if name not in _STANDARD}


def _stamp(created_s: float) -> str:
    seconds = int(created_s)
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(seconds)) + f".{int((created_s - seconds) * 1000):03d}Z"


def _text(value: object) -> str:
    if not isinstance(value, str):
        return json.dumps(value, default=str, separators=(",", ":"))
    return json.dumps(value) if " " in value or not value.isprintable() or not value else value


class MemberNames(logging.Filter):
    """Adds the field ``peer_name`` to a record whose field ``peer``, or else whose message, has a member's id."""

    def __init__(self, name_of: Callable[[PeerId], str]) -> None:
        super().__init__()
        self._name_of = name_of
        self._thread = threading.get_ident()

    def filter(self, record: logging.LogRecord) -> bool:
        if record.thread == self._thread:  # only the node's thread may read its ledgers
            with suppress(Exception):  # the sink reports a record that cannot be formatted
                peer = _PEER_ID.search(str(getattr(record, "peer", "")) or record.getMessage())
                if peer and (name := self._name_of(PeerId(peer[0]))):
                    record.__dict__.setdefault("peer_name", name)
        return True


class RecentLogLine(NamedTuple):
    """A record as the monitor shows it; long texts are cut."""

    number: int
    time_s: float
    level: str
    logger: str
    message: str
    fields: str


class LogSink(logging.Handler):
    """Takes records, never blocks, and writes them from its own thread to a file (recreated if it was moved away) or
    to stderr."""

    def __init__(self, path: Path | None) -> None:
        super().__init__()
        self.lines_dropped: int = 0
        self._path = path
        self._descriptor = -1
        self._lines: deque[bytes] = deque()
        self._recent: deque[RecentLogLine] = deque(maxlen=_RECENT_LINES)
        self._wake = threading.Condition()
        self._closing = False
        if path is not None:
            self._descriptor = self._open()  # opened here, so that a bad path is an error at the start
        self._thread = threading.Thread(target=self._write_all, name="dep2p-log", daemon=True)
        self._thread.start()

    def emit(self, record: logging.LogRecord) -> None:
        try:
            line = self.format(record).encode("utf-8", "backslashreplace")[:_LINE_BYTES_MAX] + b"\n"
            self._remember(record)
        except Exception as error:  # a value whose repr fails must not reach the caller of the log
            line = f"a record of {record.name} could not be formatted: {type(error).__name__}\n".encode()
        with self._wake:
            if len(self._lines) >= _LINES_MAX:
                self.lines_dropped += 1
            else:
                self._lines.append(line)
                self._wake.notify()

    def _remember(self, record: logging.LogRecord) -> None:
        fields = {**extra_of(record), **({"exception": repr(record.exc_info[1])} if record.exc_info else {})}
        text = "  ".join(f"{name}={_text(value)}" for name, value in fields.items())[:_RECENT_CHARS]
        message = one_line(record.getMessage()[:_RECENT_CHARS])
        with self._wake:
            number = self._recent[-1].number + 1 if self._recent else 1
            self._recent.append(
                RecentLogLine(number, record.created, record.levelname.lower(), record.name, message, text)
            )

    def recent(self) -> list[RecentLogLine]:
        """Return the last 500 records, also those that could not be written."""
        with self._wake:
            return list(self._recent)

    def close(self) -> None:
        """Write the waiting lines, for at most 2 s."""
        with self._wake:
            self._closing = True
            self._wake.notify()
        self._thread.join(_CLOSE_TIMEOUT_S)
        super().close()

    def _write_all(self) -> None:
        while True:
            with self._wake:
                while not self._lines and not self._closing:
                    self._wake.wait()
                if not self._lines:
                    return
                batch = [self._lines.popleft() for _ in range(min(len(self._lines), _BATCH_LINES))]
            try:
                self._write(b"".join(batch))
            except OSError:
                # Disk full, no right, pipe closed: these lines are lost. Wait a little, the rest may get through.
                self.lines_dropped += len(batch)
                with self._wake:
                    if not self._closing:
                        self._wake.wait(_RETRY_S)

    def _write(self, data: bytes) -> None:
        if self._path is None:
            descriptor = 2
        else:
            if self._descriptor < 0 or self._was_moved():
                self._reopen()
            descriptor = self._descriptor
        while data:
            data = data[os.write(descriptor, data) :]

    def _open(self) -> int:
        assert self._path is not None
        return open_descriptor(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)

    def _was_moved(self) -> bool:
        assert self._path is not None
        try:
            there, mine = os.stat(self._path), os.fstat(self._descriptor)
        except FileNotFoundError:
            return True
        return (there.st_dev, there.st_ino) != (mine.st_dev, mine.st_ino)

    def _reopen(self) -> None:
        descriptor = self._open()
        if self._descriptor >= 0:
            os.close(self._descriptor)
        self._descriptor = descriptor


def open_log(config: LogConfig) -> LogSink:
    """Start the log of the process: everything below the logger "dep2p", and warnings of the libraries.

    Raises OSError when the file cannot be opened.
    """
    sink = LogSink(Path(config.file).expanduser() if config.file else None)
    sink.setFormatter(JsonFormatter() if config.format == "json" else TextFormatter())
    root = logging.getLogger()
    for handler in list(root.handlers):
        root.removeHandler(handler)
    root.addHandler(sink)
    root.setLevel(logging.ERROR)
    logging.getLogger("dep2p").setLevel(config.level.upper())
    logging.captureWarnings(True)
    return sink


def close_log(sink: LogSink) -> None:
    """Flush, and restore the logging of the process: without handlers."""
    logging.getLogger().removeHandler(sink)
    logging.captureWarnings(False)
    sink.close()
    sys.stderr.flush()
