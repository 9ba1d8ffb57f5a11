"""Directories and buckets behave alike, and a text that names neither is refused."""

import os
import pickle
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from dep2p.traces.places import PlaceError, open_place


def check_files(where):
    place = open_place(where)
    assert place.sizes() == {} and place.folders() == []
    with pytest.raises(FileNotFoundError):
        place.read("date=1/hour=2/a.ndjson.zst")
    place.write("date=1/hour=2/a.ndjson.zst", b"old")
    place.write("date=1/hour=2/a.ndjson.zst", b"newer")
    place.write("top", b"")
    assert pickle.loads(pickle.dumps(place)).read("date=1/hour=2/a.ndjson.zst") == b"newer"
    assert place.sizes() == {"date=1/hour=2/a.ndjson.zst": 5, "top": 0}
    assert place.sizes("date=1") == {"date=1/hour=2/a.ndjson.zst": 5}
    assert (place.folders(), place.folders("date=1")) == (["date=1"], ["date=1/hour=2"])
    for _ in range(2):
        place.remove("date=1/hour=2/a.ndjson.zst")
    place.prune("date=1/hour=2")
    assert place.sizes() == {"top": 0} and place.folders() == []


def test_a_directory_holds_files(tmp_path):
    check_files(tmp_path / "new" / "traces")


@pytest.mark.parametrize("name", ["../outside", "a/../../outside", "{root}/outside"])
def test_no_name_leaves_its_directory(tmp_path, name):
    with pytest.raises(PlaceError):
        open_place(tmp_path / "place").write(name.format(root=tmp_path), b"")
    assert not list(tmp_path.iterdir())


@pytest.mark.real
@pytest.mark.spark
def test_a_bucket_holds_files(bucket):
    check_files(f"{bucket}/some traces/")


@pytest.mark.real
@pytest.mark.spark
def test_a_large_write_is_one_request_so_a_failure_leaves_no_part(bucket, monkeypatch):
    requests = []

    class Throttling(BaseHTTPRequestHandler):
        def do_PUT(self):
            requests.append((self.path, len(self.rfile.read(int(self.headers["Content-Length"])))))
            self.send_error(503)

    with HTTPServer(("127.0.0.1", 0), Throttling) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")
        try:
            with pytest.raises(OSError, match="503"):
                open_place("s3://ops/report").write("table.csv", bytes(25_000_000))
        finally:
            server.shutdown()
    assert requests == [("/ops/report/table.csv", 25_000_000)]


@pytest.mark.parametrize(
    "text", ["", "gs://bucket", "s3://", "s3://key:secret@bucket/x", "s3://bucket/../x", Path("s3://bucket/x")]
)
def test_a_text_that_names_no_place_is_refused(text):
    with pytest.raises(PlaceError, match="s3://BUCKET/PREFIX") as raised:
        open_place(text)
    assert "secret@" not in str(raised.value)


@pytest.mark.parametrize("variable", ["AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"])
@pytest.mark.spark
def test_an_endpoint_with_a_path_is_refused(monkeypatch, variable):
    monkeypatch.setenv(variable, "http://127.0.0.1:9/")
    open_place("s3://ops/traces")
    monkeypatch.setenv(variable, "http://127.0.0.1:9/storage/v1/s3")
    with pytest.raises(PlaceError, match=f"{variable} has the path /storage/v1/s3.*only the server"):
        open_place("s3://ops/traces")


@pytest.mark.real
@pytest.mark.spark
def test_replaced_keys_are_read_and_an_outage_alone_reads_none(bucket, store_front, monkeypatch, tmp_path):
    def issue(key, at_s):
        keys.write_text(f"[default]\naws_access_key_id={key}\naws_secret_access_key=testing\n")
        os.utime(keys, (at_s, at_s))

    def only(key):
        return lambda request: None if f"={key}/" in request.headers["Authorization"] else (400, "ExpiredToken")

    keys = tmp_path / "keys"
    issue("first", 1)
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(keys))
    place = open_place(bucket)
    place.write("piece", b"1")
    assert place.read("piece") == b"1"

    issue("unread", 1)
    store_front.intercept = only("nobody")
    with pytest.raises(OSError, match="ExpiredToken"):
        place.write("piece", b"2")
    store_front.intercept = only("first")
    place.write("piece", b"2")

    issue("second", 2)
    store_front.intercept = only("second")
    with pytest.raises(OSError, match="ExpiredToken"):
        place.write("piece", b"3")
    place.write("piece", b"3")
    assert place.read("piece") == b"3"
