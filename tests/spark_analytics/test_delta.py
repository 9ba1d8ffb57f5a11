"""A pipeline's Delta table, as other engines and Spark meet it."""

import json
import shutil
from types import SimpleNamespace

import polars
import pyarrow as pa
import pytest
from deltalake import DeltaTable

from dep2p.spark_analytics import dataframes
from dep2p.spark_analytics import follow as following
from dep2p.spark_analytics.engines.local import LocalEngine
from dep2p.spark_analytics.ingest.silver import delta_files
from dep2p.spark_analytics.job import ReportOptions
from dep2p.spark_analytics.request import AnalysisError, AnalysisRequest, InputError
from dep2p.spark_analytics.table import compaction, delta
from tests.spark_analytics.followed import CollectedMember, rows_in


@pytest.fixture
def ann(tmp_path, monkeypatch):
    monkeypatch.setattr(compaction, "FILES_MAX", 0)
    monkeypatch.setattr(following, "report", lambda *_: None)
    return CollectedMember(tmp_path / "traces")


def follow(ann, place, engine=None, **more):
    options = following.FollowOptions(once=True, files_per_batch=1, delta=str(place), **more)
    following.follow(engine or LocalEngine(), [str(ann.folder)], ann.folder.with_name("out"), ReportOptions(), options)


def rows_of(query):
    return sorted(query.select("node", "seq").collect().rows())


def test_a_query_outlasts_merges_and_retention_and_a_glob_stays_right(ann, tmp_path):
    ann.store(0, 0)
    follow(ann, place := tmp_path / "out/delta ü")
    opened = polars.scan_delta(str(place), version=DeltaTable(place).version())
    ann.store(0, 0, 0)
    follow(ann, place)
    assert rows_of(polars.scan_delta(str(place))) == rows_in(tmp_path / "out/silver") == ann.written
    actions = map(json.loads, max(place.glob("_delta_log/*.json")).read_text().splitlines())
    changes = {(kind, each["dataChange"]) for line in actions for kind, each in line.items() if "path" in each}
    assert changes == {("add", False), ("remove", False)}, "a stream skips the merge"
    ann.store(72)
    follow(ann, place, keep_days=1)
    assert (rows_of(opened), rows_of(polars.scan_delta(str(place)))) == (ann.written[:2], ann.written[5:])


def test_the_next_run_makes_up_for_a_failed_commit_and_removes_replaced_files(ann, tmp_path, monkeypatch):
    def fail(*_, **__):
        raise OSError("no space")

    monkeypatch.setitem(delta._PROPERTIES, "delta.deletedFileRetentionDuration", "interval 0 hours")
    ann.store(0, 0, 0, 0)
    with monkeypatch.context() as patch, pytest.raises(OSError, match=r"Delta table .*no space"):
        patch.setattr(DeltaTable, "create_write_transaction", fail)
        follow(ann, tmp_path / "delta")
    for _ in range(2):
        follow(ann, tmp_path / "delta")
    assert rows_of(polars.scan_delta(str(tmp_path / "delta"))) == rows_in(tmp_path / "delta") == ann.written


def test_the_table_stays_whole_through_checkpoints_expired_logs_and_a_users_own_optimize(ann, tmp_path, monkeypatch):
    monkeypatch.setitem(delta._PROPERTIES, "delta.logRetentionDuration", "interval 0 hours")
    monkeypatch.setitem(delta._PROPERTIES, "delta.checkpointInterval", "2")
    monkeypatch.setattr(compaction, "FILES_MAX", 100)
    for _ in range(3):
        ann.store(0, 0)
        follow(ann, place := tmp_path / "delta")
        assert rows_of(polars.scan_delta(str(place))) == ann.written
        assert list(place.glob("_delta_log/*.checkpoint.parquet"))
        assert DeltaTable(place).optimize.compact()["numFilesAdded"]
        DeltaTable(place).vacuum(0, dry_run=False, enforce_retention_duration=False)
    assert not (place / f"_delta_log/{0:020}.json").exists()


def test_a_place_of_somebody_else_is_refused(ann, tmp_path):
    ann.store(0)
    with pytest.raises(InputError, match="holds other files"):
        follow(ann, ann.folder)
    follow(ann, tmp_path / "delta")
    shutil.rmtree(tmp_path / "out")
    with pytest.raises(InputError, match="another pipeline"):
        follow(ann, tmp_path / "delta")
    with pytest.raises(AnalysisError, match="does not use"):
        AnalysisRequest(places=["traces"], follow=True, delta="report/silver/delta")


@pytest.mark.real
@pytest.mark.long
def test_the_table_may_be_in_a_bucket(ann, bucket):
    for _ in range(2):
        ann.store(0, 0, 0)
        follow(ann, f"{bucket}/events")
    table = DeltaTable(f"{bucket}/events", storage_options={"allow_http": "true"})
    assert sorted(table.to_pyarrow_table(columns=["seq"], engine="datafusion")["seq"].to_pylist()) == list(range(6))
    url = f"{bucket}/events".replace("s3:", "s3a:")
    assert sorted(delta_files(url)) == sorted(each.replace("s3:", "s3a:") for each in table.file_uris())


@pytest.mark.long
def test_spark_merges_the_files_and_reads_the_table_without_jars(ann, spark_engine, tmp_path):
    ann.store(0, 0, 0)
    follow(ann, tmp_path / "delta")
    ann.store(0)
    follow(ann, tmp_path / "delta", spark_engine)
    assert len(rows_in(tmp_path / "delta")) == 8, "the replaced files are still there"
    assert dataframes.events(spark_engine.session, tmp_path / "delta").count() == 4
    assert dataframes.events(spark_engine.session, (tmp_path / "delta").as_uri()).count() == 4
    with pytest.raises(InputError, match="is a Delta table"):
        dataframes.events(spark_engine.session, (tmp_path / "delta").as_uri(), streaming=True)


def test_the_table_of_an_earlier_release_gets_the_fields_that_were_added_since(tmp_path, monkeypatch):
    def fields():
        return {each.name for each in pa.schema(DeltaTable(tmp_path).schema().to_arrow()).field("of_app").type}

    schema = delta.layout().schema()
    earlier = pa.field("of_app", pa.struct([each for each in schema.field("of_app").type if each.name != "job"]))
    with monkeypatch.context() as patch:
        old_layout = SimpleNamespace(schema=lambda: schema.set(schema.get_field_index("of_app"), earlier))
        patch.setattr(delta, "layout", lambda: old_layout)
        delta.DeltaPublisher(str(tmp_path), "pipeline")
    before = fields()
    for _ in range(2):
        delta.DeltaPublisher(str(tmp_path), "pipeline")
    assert (fields() - before, DeltaTable(tmp_path).version()) == ({"job"}, 1)
