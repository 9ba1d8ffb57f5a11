"""What `test_table_changes.py` shares with other tests."""

from dep2p.spark_analytics.engines.local import LocalEngine
from dep2p.spark_analytics.engines.pieces import local_sizes, whole_files, write_pieces
from tests.spark_analytics.days_trace import as_of_0_2_0


def _old_table(ann, out):
    """A batch of 0.2.0 with two dates, and one of 0.3.0."""
    (out / "checkpoint/read").mkdir(parents=True)
    for number, hours in enumerate(((0, 24), (24,))):
        paths = [*map(str, ann.store(*hours))]
        LocalEngine().compact(paths, f"{out}/silver/batch={number}")
    write_pieces(out / "checkpoint/read/1", whole_files(local_sizes(paths)))
    as_of_0_2_0(out / "silver/batch=0")
