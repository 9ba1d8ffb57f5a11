"""A capture with 20 readings, and the table in which `dep2p queue land` has put the first 10."""

from deltalake import DeltaTable
from pyarrow.parquet import ParquetFile

from tests.compatibility.data_directories.daemons import Daemon

LAND = "queue land readings table --realm team --once --master local[1]"


def continued_table(scene, member, *options):
    """Land the remaining readings in the existing table, and return all its readings."""
    before = DeltaTable(scene.root / "table").metadata().id
    scene.start(member)
    Daemon(scene.root, member).command(*LAND.split(), *options, timeout_s=500)
    table = DeltaTable(scene.root / "table")
    assert table.metadata().id == before
    return [n for each in table.file_uris() for n in ParquetFile(each).read()["reading"].to_pylist()]


def check(scene):
    assert sorted(continued_table(scene, "hub", "--schema", "int")) == list(range(20))
