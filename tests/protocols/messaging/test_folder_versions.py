"""No manifest leads outside its version, and its limits hold."""

import msgspec
import pytest

from dep2p.protocols.messaging.file_blocks import block_name
from dep2p.protocols.messaging.folder_versions import ENTRIES_MAX, encode_manifest, parse_manifest

DIRECTORY, FILE, LINK = 0, 1, 3
GOOD = [("a", DIRECTORY, b""), ("a/file", FILE, block_name(b"x")), ("a/link", LINK, b"../a/file")]


def test_a_manifest_is_read_as_it_was_written():
    entries = parse_manifest(msgspec.msgpack.encode((1, GOOD)))
    assert [each.size_bytes for each in entries] == [0, 1, 0]
    assert parse_manifest(encode_manifest(entries)[0]) == entries


@pytest.mark.parametrize(
    "entry",
    [
        *((path, FILE, b"") for path in ("../x", "/x", "a/../../x", "", ".", "a\\..", "x\0", ".dep2p-folder")),
        *((path, FILE, b"") for path in ("a/file", "a/link/x", "a/file/x", "unlisted/x")),
        *(("a/l", LINK, target) for target in (b"../..", b"/etc", b"link/..", b"", b"\xff")),
        *(("b", FILE, names) for names in (b"short", bytes(20), bytes(16) + (1 << 30).to_bytes(4))),
        ("b", 9, b""),
    ],
)
def test_a_bad_entry_refuses_the_manifest(entry):
    with pytest.raises(ValueError, match=r"."):
        parse_manifest(msgspec.msgpack.encode((1, [*GOOD, entry])))


@pytest.mark.parametrize("manifest", [(1, []), (1, GOOD[:1]), (2, GOOD), "text"])
def test_a_manifest_without_files_or_of_another_form_is_refused(manifest):
    with pytest.raises(ValueError, match=r"no file|malformed"):
        parse_manifest(msgspec.msgpack.encode(manifest))


def test_too_many_entries_are_refused():
    many = b"\x92\x01\xdd" + (ENTRIES_MAX + 1).to_bytes(4) + b"\x92\xa1a\x00" * (ENTRIES_MAX + 1)
    with pytest.raises(ValueError, match="length <= 2000000"):
        parse_manifest(many)
