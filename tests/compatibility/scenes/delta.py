"""The Delta table, trace table and checkpoint of a pipeline. One trace file is gone, and another is new."""

from deltalake import DeltaTable
from pyarrow.parquet import read_metadata

from tests.compatibility.data_directories.daemons import Daemon
from tests.compatibility.data_directories.trace_table import ANALYZE


def check(scene):
    before = DeltaTable(scene.root / "delta").metadata().id
    Daemon(scene.root, "ann").command(*ANALYZE.split(), "--delta", "delta")
    table = DeltaTable(scene.root / "delta")
    assert table.metadata().id == before, "a new table would end the streams that read it"
    assert sum(read_metadata(each).num_rows for each in table.file_uris()) == scene.expected["events"]
