"""What `dep2p backup` and `dep2p restore` do to a node that is not running."""

import io
import tempfile
from pathlib import Path

from dep2p.config.loader import load_config
from dep2p.daemon.backup.archive import ArchiveWriter, unpack_archive
from dep2p.daemon.backup.packing import NodePacker
from dep2p.daemon.backup.parts import node_files
from dep2p.daemon.backup.restoring import put_in_place, restoring


def _files_in(directory):
    return node_files(load_config(flags={"node.data_dir": str(directory)}, environ={}))


def backup_of(directory):
    files, output = _files_in(directory), io.BytesIO()
    with tempfile.TemporaryDirectory() as folder:
        archive = ArchiveWriter(output, compress=False)
        packer = NodePacker(files, archive, Path(folder))
        for name, path in files.stores().items():
            packer.add_store(name, path)
        packer.add_small_files()
        archive.finish()
    return output.getvalue()


def restore(backup, directory):
    with restoring(files := _files_in(directory)) as folder:
        unpack_archive(io.BufferedReader(io.BytesIO(backup)), "the backup", folder)
        put_in_place(folder, files)
