"""The table, checkpoint and hourly figures that a release's trace pipeline has stored.

One trace file is gone, so its events are only in the table, and another is new. Each event must count once.
"""

from tests.compatibility.data_directories.daemons import pack, unpack

SIMULATE = "simulate --nodes 4 --degree 2 --publishers 2 --messages 42 --rate 0.005 --no-trace-rpcs --trace traces"
ANALYZE = "trace analyze traces --out report --follow --once --engine local"


def make(archive, root, ann, _bob):
    ann.command(*SIMULATE.split())
    (root / "events").write_text(str(len(ann.command("trace", "cat", "traces", "--json").splitlines())))
    gone, *_, new = sorted(each for each in (root / "traces").rglob("*") if each.is_file())
    aside = new.rename(root / "aside")
    ann.command(*ANALYZE.split())
    gone.unlink(), aside.rename(new)
    pack(root, archive)


def check(archive, root, ann, _bob):
    from pyarrow.parquet import read_metadata

    unpack(archive, root)
    ann.command(*ANALYZE.split())
    rows = sum(read_metadata(each).num_rows for each in (root / "report/silver").rglob("*.parquet"))
    assert rows == int((root / "events").read_text())
