"""What a habit of the shell would lose is kept, or gets a warning that changes no exit status."""

import os
import shlex
import subprocess
import sys

import pytest

from dep2p.cli import tree
from dep2p.cli.commands.queue.shell_syntax import shell_syntax_warning
from dep2p.cli.framework.command import Invocation
from dep2p.cli.framework.payloads import may_have_input, show_payload
from tests.cli.conftest import ANN

LATIN, GBK, RECORD = "café closed".encode("latin-1"), "订单 7".encode("gbk"), b"\x81\xa1a\xa1b"


@pytest.fixture
def offline(monkeypatch):
    """Commands check their arguments, and succeed without a daemon."""
    for name in ("with_client", "with_calls"):
        monkeypatch.setattr(Invocation, name, lambda _run, _body: 0)


@pytest.mark.parametrize(
    "line",
    [
        "echo a | tr a b",
        "echo 'a'|tr a b",
        "true && echo b",
        "false || echo b",
        "true; echo b",
        "true\necho b",
        "cat < b",
        "echo *",
        "echo `cat b`",
        "echo $DEP2P_KEY",
        'printf "%s${DEP2P_KEY}\\n"',
    ],
)
def test_the_line_that_a_warning_of_shell_syntax_offers_works(line, tmp_path):
    (tmp_path / "b").write_text("b\n")
    offered = shell_syntax_warning(line).rpartition("--exec ")[2]
    given = subprocess.check_output(f"printf %s {offered}", shell=True, text=True)
    assert shell_syntax_warning(given) is None
    assert subprocess.check_output(shlex.split(given), cwd=tmp_path, env=os.environ | {"DEP2P_KEY": "b"}) == b"b\n"


@pytest.mark.parametrize(
    "line",
    ["./work.sh -v", "cut -d '|'", r"cut -d \|", 'jq ".a | $b"', 'sh -ec "echo $DEP2P_KEY"', "ssh a b > c", "get a&b"],
)
def test_a_line_that_needs_no_shell_gets_no_warning(line):
    assert shell_syntax_warning(line) is None


@pytest.mark.parametrize(("flags", "count"), [((), 1), (("-q",), 1), (("--json",), 1), (("--json", "-q"), 0)])
def test_a_consumer_warns_of_a_pipe_and_goes_on(cli, offline, flags, count):
    done = cli("queue", "consume", "jobs", "workers", "--exec", "cat | cat", *flags)
    assert (done.code, done.out, done.err.count("--exec \"sh -c 'cat | cat'\"")) == (0, "", count)


def pipe_with(data):
    reader, writer = os.pipe()
    os.write(writer, data)
    os.close(writer)
    return open(reader)


@pytest.mark.parametrize(
    "words",
    [f"send {ANN} a --reliable", f"notify {ANN} a", f"request {ANN} a", "request --topic a", f"session open {ANN} a"],
)
@pytest.mark.parametrize(
    ("data", "further", "warns"),
    [(b"order\n", (), True), (b"", (), False), (b"order\n", ("body",), False), (b"order\n", ("--json",), False)],
)
@pytest.mark.usefixtures("home", "offline")
def test_a_piped_body_that_is_not_sent_gets_a_warning_and_stays_unread(
    monkeypatch, capsys, words, data, further, warns
):
    with pipe_with(data) as pipe:
        monkeypatch.setattr(sys, "stdin", pipe)
        assert tree.run([*words.split(), *further]) == 0
        assert pipe.buffer.read() == data
    assert ("standard input" in capsys.readouterr().err) is warns


def test_a_redirected_file_is_input_until_its_end_and_a_closed_input_is_none(monkeypatch):
    with open(__file__) as file:
        monkeypatch.setattr(sys, "stdin", file)
        assert may_have_input()
        file.read()
        assert not may_have_input()
    monkeypatch.setattr(sys, "stdin", None)
    assert not may_have_input()


@pytest.mark.parametrize(
    ("bodies", "written", "warns"),
    [
        ([b"a", LATIN, GBK, b"b"], b"a\n%b\n%b\nb\n" % (LATIN, GBK), False),
        ([LATIN, b"b"], LATIN + b"\nb\n", False),
        ([LATIN, b"b\n", GBK], b"%b\nb\n%b\n" % (LATIN, GBK), False),
        ([RECORD], RECORD, False),
        ([RECORD] * 3, RECORD * 3, True),
        ([b"\xff\x00", b"\x08\n", RECORD], b"\xff\x00\x08\n" + RECORD, False),
        ([b"\xff\x00", b"a"], b"\xff\x00a\n", True),
        ([b"\x00\x01"], b"\x00\x01\n", True),
    ],
)
def test_lines_stay_apart_and_binary_output_stays_exact(capsysbinary, bodies, written, warns):
    run = Invocation()
    for body in bodies:
        show_payload(run, body)
    out, err = capsysbinary.readouterr()
    assert (out, err.count(b"warning")) == (written, warns)


def test_an_unset_variable_does_not_send_the_current_directory(cli, offline):
    done = cli("stream", "send", ANN, "")
    assert done.code == 2 and "it is empty" in done.err
    assert cli("stream", "send", ANN, ".").code == 0


def test_two_files_of_one_name_get_a_warning(cli, offline):
    assert cli("stream", "send", ANN, "a/one.csv", "b/two.csv").err == ""
    done = cli("stream", "send", ANN, "a/run.csv", "b/run.csv")
    assert done.code == 0 and "a/run.csv and b/run.csv arrive under one name" in done.err


@pytest.mark.parametrize(
    "words",
    [
        "publish a",
        "queue put a",
        f"send {ANN} a",
        f"notify {ANN} a",
        f"request {ANN} a",
        f"session open {ANN} a",
    ],
)
def test_a_body_that_names_a_file_as_curl_does_gets_a_warning(cli, offline, words):
    for body, warnings in ((f"@{__file__}", 1), ("@-", 1), ("@ann", 0)):
        done = cli(*words.split(), body)
        assert (done.code, done.err.count("is sent as that text")) == (0, warnings)


def test_a_schedule_whose_body_names_a_file_gets_a_warning(cli, offline):
    assert "is sent as that text" in cli("queue", "schedule", "set", "a", "daily", f"@{__file__}", "--every", "1d").err


@pytest.mark.parametrize(("topics", "warnings"), [("a,b", 1), ("a b", 0)])
def test_topics_with_a_comma_between_them_get_a_warning(cli, offline, topics, warnings):
    done = cli("subscribe", *topics.split())
    assert (done.code, done.err.count("with spaces")) == (0, warnings)


@pytest.mark.parametrize(
    ("words", "form"),
    [
        ("publish a -l", "publish TOPIC --lines"),
        ("publish a hello world", "quote the body"),
        ("reply a pong", "--command 'echo ANSWER'"),
        ("request greet Bob", "request --any NAME BODY"),
        ("queue work jobs", "queue consume"),
    ],
)
def test_a_command_of_another_tool_fails_with_the_form_that_works(cli, fake, words, form):
    done = cli(*words.split())
    assert done.code != 0 and form in done.err
