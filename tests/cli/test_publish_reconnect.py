"""`dep2p publish --lines --reconnect` through restarts of its daemon, and `dep2p shutdown --wait`."""

import asyncio
import os
import signal
import subprocess
from contextlib import ExitStack
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import trio

from dep2p.cli.commands import daemon_end, publish_reconnect
from dep2p.cli.commands.daemon_end import DaemonLock
from dep2p.cli.commands.publish import _Place, _PublishSource, _retain_many
from dep2p.cli.commands.publish_reconnect import PATIENCE_S, PlainLines, Reconnection
from dep2p.cli.commands.reliable_publish import Critical, publish_many
from dep2p.cli.framework.errors import CliError
from dep2p.client import DaemonUnreachableError, FeedInterrupted, FeedResumed
from dep2p.daemon.lock import hold_lock
from dep2p.errors import MessageTooLargeError, NoPeersSubscribedError, StreamClosedError
from dep2p.topic_types import PublishedMany
from tests.cli.real_daemons_setup import Person, wait_for
from tests.forks.popen import ForkedPopen

KILLED, AWAY = DaemonUnreachableError("killed"), DaemonUnreachableError("away", was_sent=False)
DRAINING, NOBODY = DaemonUnreachableError("draining", code="D3006"), NoPeersSubscribedError("nobody")


class RestartingDaemon:
    """Fails the calls that begin with a line as often as that line has errors."""

    def __init__(self, errors):
        self.errors, self.published = {line: iter(each) for line, each in errors.items()}, []

    def _take(self, lines):
        if lines and (error := next(self.errors.get(lines[0], iter(())), None)):
            raise error
        self.published += lines

    async def publish_from(self, *arguments, **_options):
        self._take(lines := [line async for line in arguments[-1]])
        return PublishedMany(len(lines), sum(map(len, lines)), 0, 0, 2 * bool(lines), 0)

    async def publish_reliably(self, _topic, body, *_rest, **_options):
        self._take([body])
        return SimpleNamespace(receipts=[], missing={})

    publish = publish_reliably


async def each_of(*items):
    for item in items:
        yield item


def plain_lines(daemon, *, json=False):
    run = Mock(json=json)
    return run, PlainLines(Reconnection(run, "logs"), daemon.publish_from)


async def test_refused_lines_wait_for_the_daemon_and_then_for_a_subscriber(autojump_clock):
    daemon = RestartingDaemon({b"2": [DRAINING, AWAY], b"4": [*[AWAY] * 1_000, *[NOBODY] * 100]})
    run, plain = plain_lines(daemon)
    total = await plain.publish(each_of([b"1", b"2", b"3"], [], [b"4", b"5"]))
    assert (daemon.published, plain.in_doubt) == ([b"1", b"2", b"3", b"4", b"5"], 0)
    assert total == PublishedMany(5, 5, 0, 0, 2, 0)
    assert [type(each.args[0]) for each in run.report_feed.call_args_list] == [FeedInterrupted, FeedResumed] * 2


@pytest.mark.parametrize("error", [KILLED, StreamClosedError("the node stops"), NOBODY])
async def test_plain_lines_that_may_be_published_are_reported_and_not_repeated(autojump_clock, error):
    daemon = RestartingDaemon({b"2": [error]})
    run, plain = plain_lines(daemon)
    await plain.publish(each_of([b"1", b"2", b"3"], [b"4"]))
    assert (daemon.published, plain.in_doubt) == ([b"1", b"4"], 2)
    assert "2 lines" in run.warn.call_args.args[0]


@pytest.mark.parametrize(
    ("errors", "lost"),
    [
        ({b"1": [KILLED], b"2": [AWAY, NOBODY, NOBODY]}, [b"1"]),
        ({b"2": [AWAY, NOBODY]}, []),
        ({b"2": [DRAINING, NOBODY]}, []),
    ],
)
async def test_lines_that_were_never_sent_wait_for_a_subscriber(autojump_clock, errors, lost):
    daemon, lines = RestartingDaemon(errors), [b"1", b"2", b"3", b"4"]
    _run, plain = plain_lines(daemon)
    total = await plain.publish(each_of(lines))
    assert lost + daemon.published == lines
    assert (plain.in_doubt, total.messages, total.peers) == (len(lost), len(daemon.published), 2)


async def test_json_reports_lines_in_doubt_at_once(autojump_clock):
    run, plain = plain_lines(RestartingDaemon({b"2": [KILLED]}), json=True)
    await plain.publish(each_of([b"1", b"2", b"3"]))
    run.emit.assert_called_once_with({"event": "in_doubt", "feed": "publish logs", "lines": 2})
    run.warn.assert_not_called()


@pytest.mark.parametrize("json", [False, True])
@pytest.mark.parametrize("is_retained", [False, True])
def test_a_line_that_may_arrive_twice_is_reported(monkeypatch, is_retained, json):
    monkeypatch.setattr(publish_reconnect, "_RETRY_S", 0)
    daemon, run, lines = RestartingDaemon({b"2": [KILLED, AWAY], b"3": [AWAY]}), Mock(json=json), [b"1", b"2", b"3"]
    reconnection = Reconnection(run, "logs")
    if is_retained:
        place = _Place(None, False, "error", None, True, None, reconnection)
        asyncio.run(_retain_many(run, daemon, "logs", _PublishSource("", (), each_of(lines), None, 0), place))
    else:
        wanted = Critical([], "all", 30, None, None, None, 1, reconnection)
        asyncio.run(publish_many(run, daemon, "logs", each_of(*lines), wanted))
    assert daemon.published == lines
    if json:
        event, summary = (each.args[0] for each in run.emit.call_args_list)
        assert (event, summary["repeated"]) == ({"event": "repeated", "feed": "publish logs", "line": 2}, 1)
    else:
        run.advise.assert_called_once_with("line 2 was on its way and is sent again, so it may arrive twice")


@pytest.mark.parametrize(("error", "after_s"), [(NOBODY, PATIENCE_S), (MessageTooLargeError("large"), 0)])
async def test_a_lasting_refusal_ends_the_command(autojump_clock, error, after_s):
    began_s = trio.current_time()
    with pytest.raises(type(error)):
        await plain_lines(RestartingDaemon({b"1": [error] * 1_000}))[1].publish(each_of([b"1"]))
    assert trio.current_time() - began_s == pytest.approx(after_s, abs=1)


@pytest.mark.parametrize("concurrency", [1, 4])
def test_reliable_lines_are_repeated_in_their_order(monkeypatch, concurrency):
    monkeypatch.setattr(publish_reconnect, "_RETRY_S", 0)
    daemon = RestartingDaemon({b"2": [KILLED, *[AWAY] * 20, NOBODY], b"3": [KILLED], b"4": [DRAINING], b"5": [AWAY]})
    run, lines = Mock(json=False), [b"%d" % number for number in range(1, 12)]
    wanted = Critical([], "all", 30, None, None, None, concurrency, Reconnection(run, "logs"))
    assert asyncio.run(publish_many(run, daemon, "logs", each_of(*lines), wanted)) == 0
    assert daemon.published == lines
    repeats = [each.args[0].split()[1] for each in run.advise.call_args_list if "twice" in each.args[0]]
    assert repeats == ["2", "3"]


@pytest.mark.parametrize("words", [["hello"], ["--lines", "--no-reconnect"]])
def test_the_option_needs_lines(cli, words):
    done = cli("publish", "logs", "--reconnect", *words)
    assert done.code == 2 and "--reconnect needs --lines" in done.err


def test_the_wait_ends_with_the_lock_or_with_a_successor(tmp_path, monkeypatch):
    path = tmp_path / "daemon.lock"
    with pytest.raises(CliError, match="was not stopped"):
        DaemonLock(tmp_path, os.getpid())
    with hold_lock(path):
        lock = DaemonLock(tmp_path, os.getpid())
        with pytest.raises(CliError, match="still running"):
            lock.wait(0)
        steps = ["", "1\n"]  # it stops, and its successor has the lock before the next look
        monkeypatch.setattr(daemon_end.time, "sleep", lambda _seconds: path.write_text(steps.pop(0)))
        lock.wait(600)
        assert not steps
    lock.wait(0)


@pytest.mark.real
@pytest.mark.timeout(400)
def test_piped_lines_outlive_a_shutdown_and_a_kill(tmp_path):
    kinds = {"plain": [], "reliable": ["--reliable", "--concurrency", "4"], "retained": ["--retain"]}
    with Person(tmp_path, "ann") as ann, ExitStack() as stack:
        ann.run("realm", "new", "team")
        ann.start()
        ann.run("queue", "create", "logs", "--realm", "team", "--capture", "logs.*")
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        for kind, options in kinds.items():
            command = [*ann.program, "publish", f"logs.{kind}", "--lines", "--reconnect", *options]
            ann.children.append(ForkedPopen(command, env=ann.environment, text=True, **pipes))
            stack.callback(ann.children[-1].stdin.close)
        words = []

        def write(word):
            words.append(word)
            for kind, writer in zip(kinds, ann.children, strict=True):
                writer.stdin.write(f"{kind}-{word}\n")
                writer.stdin.flush()

        def has_all():
            stored = ann.run("queue", "browse", "logs", "--realm", "team").stdout
            return all(f"{kind}-{words[-1]}" in stored for kind in kinds)

        write("before")
        wait_for("the first lines", has_all)
        assert ann.json("shutdown", "--wait") == {"shutdown": "finished"}
        with hold_lock(ann.directory / "daemon.lock"):
            write("stopped")
        for writer in ann.children:
            assert any(line.startswith("interrupted: ") for line in iter(writer.stderr.readline, ""))
        ann.daemon.wait()
        ann.start()
        wait_for("the lines of the outage", has_all)
        ann.kill(signal.SIGKILL)
        ann.start()
        write("after")
        wait_for("the last lines", has_all)
        for writer in ann.children:
            said = writer.communicate(timeout=100)[1]
            assert "published " in said, said
