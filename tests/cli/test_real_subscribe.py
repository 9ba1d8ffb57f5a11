"""``dep2p subscribe`` with several topics and a timeout, on a real daemon."""

import signal

import pytest

from dep2p.errors.codes import EXIT_TIMEOUT
from tests.cli.real_daemons_setup import Person, finish

pytestmark = pytest.mark.real


@pytest.mark.long
def test_several_topics_share_a_count_and_a_durable_name_keeps_what_was_not_printed(tmp_path):
    with Person(tmp_path, "ann") as ann:
        ann.start()
        ann.run("realm", "new", "team")
        ann.run("queue", "create", "all", "--realm", "team", "--capture", "t.>")
        reader = ann.background("sub", "t.a", "t.b", "--count", "2", "--timeout", "5m")
        ann.run("pub", "t.a", "-5.2")
        ann.run("pub", "t.b", data="piped")
        assert finish(reader)[0] == "-5.2\npiped\n"
        durable = ("sub", "t.a", "t.b", "--durable", "x", "--count", "1")
        assert sorted(ann.run(*durable).stdout for _ in range(2)) == ["-5.2\n", "piped\n"]
        assert "no message arrived" in ann.run(*durable, "--timeout", "100ms", expect=EXIT_TIMEOUT).stderr


@pytest.mark.long
def test_the_timeout_holds_while_the_daemon_is_frozen(tmp_path):
    with Person(tmp_path, "ann") as ann:
        ann.start()
        ann.daemon.send_signal(signal.SIGSTOP)
        try:
            assert "did not open" in ann.run("sub", "t", "--timeout", "1s", expect=EXIT_TIMEOUT).stderr
        finally:
            ann.daemon.send_signal(signal.SIGCONT)
