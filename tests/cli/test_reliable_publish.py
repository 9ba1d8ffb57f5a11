"""How many messages `dep2p publish --reliable` has under way, and what it says of them after a failure."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dep2p.base.concurrency.exception_groups import first_error
from dep2p.cli.commands.reliable_publish import Critical, publish_many
from dep2p.cli.framework.errors import CliError
from dep2p.errors import StoreError


class SlowDaemon:
    """It answers a call after some steps of the event loop, and later calls sooner."""

    def __init__(self, refused=None):
        self.refused, self.open, self.beside, self.accepted = refused, [], {}, []

    async def publish_reliably(self, _topic, body, *_rest, **_options):
        self.open.append(body)
        for _ in range(20 - len(self.open)):
            await asyncio.sleep(0)
            self.beside[body] = max(self.beside.get(body, 0), len(self.open))
        self.open.remove(body)
        if body == self.refused:
            raise StoreError("the disk has failed")
        self.accepted.append(body)
        return SimpleNamespace(receipts=[], missing={})


def publish(daemon, bodies, concurrency):
    """Return the command's advice and its error."""

    async def messages():
        for each in bodies:
            if isinstance(each, Exception):
                raise each
            yield each

    run, wanted = Mock(json=False), Critical([], "all", 30, None, None, None, concurrency)
    try:
        asyncio.run(publish_many(run, daemon, "rows", messages(), wanted))
    except ExceptionGroup as error:
        return "".join(each.args[0] for each in run.advise.call_args_list), first_error(error)
    return "", None


def numbers(first, end):
    return [b"%d" % each for each in range(first, end)]


@pytest.mark.parametrize("concurrency", [1, 8])
def test_no_more_are_under_way_than_asked_for_and_the_first_and_large_ones_go_alone(concurrency):
    daemon, large = SlowDaemon(), bytes(5_000)
    assert publish(daemon, [*numbers(1, 20), large, *numbers(20, 40)], concurrency) == ("", None)
    assert len(daemon.accepted) == 40 and max(daemon.beside.values()) == concurrency
    assert daemon.beside[b"1"] == daemon.beside[large] == 1


@pytest.mark.parametrize(
    ("concurrency", "advice"),
    [
        (1, "the first 11 messages were published; the daemon"),
        (8, "the first 9 messages were published; messages 10 to 17 may or may not have been published"),
    ],
)
def test_a_failure_names_the_messages_in_doubt(concurrency, advice):
    said, error = publish(SlowDaemon(refused=b"12"), numbers(1, 40), concurrency)
    assert isinstance(error, StoreError) and said.startswith(advice)


def test_the_messages_before_bad_input_are_published():
    daemon, bad = SlowDaemon(), CliError("a line is too long", "D5004")
    said, error = publish(daemon, [*numbers(1, 6), bad], 8)
    assert error is bad and len(daemon.accepted) == 5 and "doubt" not in said
