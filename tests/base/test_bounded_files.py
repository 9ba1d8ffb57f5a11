"""Files are read with a limit, and text is read as editors save it."""

import io
import os
import re
from pathlib import Path

import pytest

from dep2p.base.files.bounded_files import (
    FileTooLargeError,
    LineTooLongError,
    NotTextError,
    SavedLineSplitter,
    as_text,
    read_bytes,
    read_lines,
)

ROOT = Path(__file__).resolve().parents[2]


class Endless(io.RawIOBase):
    def read(self, size):
        return b"x" * size


def test_a_file_may_have_exactly_the_limit(tmp_path):
    (tmp_path / "file").write_bytes(b"12345")
    assert read_bytes(tmp_path / "file", 5) == b"12345"
    with pytest.raises(FileTooLargeError, match="limit of 4 bytes"):
        read_bytes(tmp_path / "file", 4)


def test_input_without_an_end_is_refused():
    with pytest.raises(FileTooLargeError):
        read_bytes(Endless())
    with pytest.raises(LineTooLongError, match="line 1 "):
        list(read_lines(Endless(), 3_000_000))
    if os.path.exists("/dev/zero"):
        with pytest.raises(FileTooLargeError):
            read_bytes(Path("/dev/zero"))


@pytest.mark.parametrize("is_text", [False, True])
def test_a_byte_order_mark_and_crlf_give_the_clean_text_however_it_arrives(is_text):
    data = "\ufeffé\u010a😀\r\n\r\nlast".encode()
    assert as_text(data) == "é\u010a😀\n\nlast"
    for size in (1, 2, 3, 5, 100):
        splitter = SavedLineSplitter(100, is_text=is_text)
        pieces = [*(data[at : at + size] for at in range(0, len(data), size)), b""]
        assert [line for piece in pieces for line in splitter.feed(piece)] == ["é\u010a😀".encode(), b"", b"last"]


@pytest.mark.parametrize("data", [b"\xff", b"\xef\xbb", b"\0", b"a\n\xfe\r\n\0", b"\n"])
def test_binary_lines_pass_unchanged(data):
    assert list(read_lines(io.BytesIO(data), 100)) == data.removesuffix(b"\n").split(b"\n")


def test_a_windows_log_in_another_encoding_keeps_no_carriage_return():
    assert list(read_lines(io.BytesIO(b"start\r\ncaf\xe9\r\n"), 100)) == [b"start", b"caf\xe9"]


def test_a_short_first_line_is_not_held_back():
    assert list(SavedLineSplitter(100).feed(b"\n")) == [b""]


@pytest.mark.parametrize("data", ["a\ncafé".encode("latin-1"), "\ncafé".encode("utf-16-le")])
def test_another_encoding_is_refused_with_its_line(data):
    with pytest.raises(NotTextError, match=r"line 2 .* save the file as UTF-8"):
        as_text(data)
    with pytest.raises(NotTextError, match="line 2 "):
        list(SavedLineSplitter(100, is_text=True).feed(data + b"\n"))


def test_lines_in_utf_16_are_refused_also_where_any_bytes_pass():
    with pytest.raises(NotTextError, match="line 1 "):
        list(read_lines(io.BytesIO("one\ntwo\n".encode("utf-16")), 100))


def test_each_line_of_text_may_end_with_crlf():
    assert list(read_lines(io.BytesIO(b"a\nb\r\nc\n"), 100)) == [b"a", b"b", b"c"]


def test_the_source_reads_no_file_without_a_limit():
    own_files = ("dep2p/daemon/dashboard/gate.py",)  # it reads the package's own files
    unbounded = re.compile(
        r"\.read_(text|bytes)\(|\b(json|tomllib)\.load\(|(file|stdin|buffer|opened)\.read(line)?\(\)"
    )
    allowed = re.compile(r"/proc/|self\._file\.read\(\)")  # the kernel's, and stored_json.py's method
    found = [
        f"{path.relative_to(ROOT)}: {line.strip()}"
        for top in ("dep2p", "cli", "spark_analytics")
        for path in (ROOT / top).rglob("*.py")
        if path.relative_to(ROOT).as_posix() not in own_files
        for line in path.read_text().splitlines()
        if unbounded.search(line) and not allowed.search(line)
    ]
    assert found == [], "read these with dep2p/base/files/bounded_files.py"


@pytest.mark.parametrize("line_bytes_max", [5, 100])
@pytest.mark.parametrize("size", [1, 4, 100])
@pytest.mark.parametrize("data", [b"one\rtwo\r\rthree", b"one\rtwo\r\rthree\r", b"one\ntwo\r\n\rthree"])
def test_text_is_split_at_each_kind_of_line_end(data, size, line_bytes_max):
    splitter = SavedLineSplitter(line_bytes_max, is_text=True)
    pieces = [*(data[at : at + size] for at in range(0, len(data), size)), b""]
    assert [line for piece in pieces for line in splitter.feed(piece)] == [b"one", b"two", b"", b"three"]


@pytest.mark.parametrize("data", [b"10%\r20%\nnext\rlast", b"\0\r\1"])
def test_a_cr_stays_in_binary_data_and_in_lines_that_end_with_lf(data):
    assert list(read_lines(io.BytesIO(data), 100)) == data.split(b"\n")
