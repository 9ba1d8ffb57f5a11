"""A capture with 20 readings, and the table in which `dep2p queue land` has put the first 10."""

from deltalake import DeltaTable
from pyarrow.parquet import ParquetFile

from tests.compatibility.data_directories.daemons import Daemon

LAND = "queue land readings table --realm team --schema int --once --master local[1]"


def check(scene):
    before = DeltaTable(scene.root / "table").metadata().id
    scene.start("hub")
    Daemon(scene.root, "hub").command(*LAND.split(), timeout_s=500)
    table = DeltaTable(scene.root / "table")
    readings = [n for each in table.file_uris() for n in ParquetFile(each).read()["reading"].to_pylist()]
    assert sorted(readings) == list(range(20)), readings
    assert table.metadata().id == before
