"""A path is absent only if the system says so."""

import errno
import os
from pathlib import Path

import pytest

from dep2p.base.files.presence import exists, is_dir, is_file


def answers(path):
    return exists(path), is_file(path), is_dir(path)


def test_files_and_folders_are_told_apart_through_links(tmp_path):
    (tmp_path / "file").touch()
    (tmp_path / "link").symlink_to("file")
    assert answers(tmp_path) == (True, False, True)
    assert answers(tmp_path / "file") == answers(tmp_path / "link") == (True, True, False)
    assert answers(Path(os.devnull)) == (True, False, False)


@pytest.mark.parametrize("name", ["nothing", "file/below", "loop", "dangling", "null\0"])
def test_a_path_that_leads_nowhere_is_absent(tmp_path, name):
    (tmp_path / "file").touch()
    (tmp_path / "loop").symlink_to("loop")
    (tmp_path / "dangling").symlink_to("nothing")
    assert answers(tmp_path / name) == (False, False, False)


@pytest.mark.parametrize("check", [exists, is_file, is_dir])
@pytest.mark.parametrize("number", [errno.EACCES, errno.EIO])
def test_a_path_that_cannot_be_examined_is_an_error(tmp_path, monkeypatch, check, number):
    def fail(path):
        raise OSError(number, os.strerror(number))

    with monkeypatch.context() as patch, pytest.raises(OSError, match=os.strerror(number)):
        patch.setattr(Path, "stat", fail)
        check(tmp_path)
