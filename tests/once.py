"""Set-up that all workers of one run share."""

import fcntl
import os
import shutil


def made_once(tmp_path_factory, name, fill):
    """Return a folder that ``fill`` has filled, in this process or in another. Tests must not change it."""
    parent = tmp_path_factory.getbasetemp()
    if "PYTEST_XDIST_WORKER" in os.environ:
        parent = parent.parent
    folder, mark = parent / name, parent / f"{name}.done"
    with (parent / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not mark.exists():
            shutil.rmtree(folder, ignore_errors=True)  # what a failed try has left
            folder.mkdir()
            fill(folder)
            mark.touch()
    return folder
