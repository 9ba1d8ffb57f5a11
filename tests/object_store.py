"""An S3 server on loopback for tests: moto, which `make spark-tools` installs."""

import http.client
import os
import subprocess
import sys
import threading
import urllib.request
import uuid
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib.util import find_spec

import pytest

from tests.tools import missing

_SERVER = """
import sys
from moto.server import ThreadedMotoServer
server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
server.start()
print(server.get_host_and_port()[1], flush=True)
sys.stdin.read()
"""
_SETTINGS = {
    "AWS_ACCESS_KEY_ID": "testing",
    "AWS_SECRET_ACCESS_KEY": "testing",
    "AWS_REGION": "us-east-1",
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_CONFIG_FILE": os.devnull,
    "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
}


@pytest.fixture(scope="session")
def s3_endpoint() -> Iterator[str]:
    """The URL of the server. It ends when its standard input is closed, so also when the tests are killed."""
    if not (find_spec("moto") and find_spec("pyarrow")):
        missing("needs moto and pyarrow: make spark-tools")
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
    with subprocess.Popen([sys.executable, "-c", _SERVER], env=os.environ | _SETTINGS, **pipes) as server:
        yield f"http://127.0.0.1:{int(server.stdout.readline())}"


@pytest.fixture
def bucket(s3_endpoint: str, monkeypatch: pytest.MonkeyPatch) -> str:
    """The ``s3://`` URL of a new bucket. The environment points S3 clients at the server, with dummy credentials."""
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    for name, value in (_SETTINGS | {"AWS_ENDPOINT_URL": s3_endpoint}).items():
        monkeypatch.setenv(name, value)
    name = uuid.uuid4().hex
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    direct.open(urllib.request.Request(f"{s3_endpoint}/{name}", method="PUT")).close()
    return f"s3://{name}"


class StoreFront:
    """A proxy before the store. ``requests``: the method and the target of each. ``intercept(request)`` may return a
    status and an error code in place of the store's answer; ``request.forward()`` lets the store have it all the same.
    """

    def __init__(self):
        self.requests = []
        self.intercept = lambda request: None

    def count(self, method, *parts):
        return sum(each == method and all(part in target for part in parts) for each, target in self.requests)

    def lose_next_commit_answer(self):
        def lose(request):
            if request.command == "PUT" and "_delta_log" in request.path:
                self.intercept = lambda request: None
                request.forward()
                return 500, "InternalError"

        self.intercept = lose


@pytest.fixture
def store_front(bucket, s3_endpoint, monkeypatch):
    front = StoreFront()

    class Request(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def forward(self):
            store = http.client.HTTPConnection(s3_endpoint.removeprefix("http://"))
            try:
                store.request(
                    self.command, self.path, self.body, {k: v for k, v in self.headers.items() if k != "Expect"}
                )
                answer = store.getresponse()
                return answer.status, dict(answer.getheaders()), answer.read()
            finally:
                store.close()

        def serve(self):
            self.body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            front.requests.append((self.command, self.path))
            if refusal := front.intercept(self):
                body = f"<Error><Code>{refusal[1]}</Code><Message>{refusal[1]}</Message></Error>".encode()
                status, headers = refusal[0], {"Content-Length": len(body)}
            else:
                status, headers, body = self.forward()
            self.send_response_only(status)
            for name, value in (headers | {"Connection": "close"}).items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(b"" if self.command == "HEAD" else body)

        do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = serve

    with ThreadingHTTPServer(("127.0.0.1", 0), Request) as server:
        threading.Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.server_port}")
        yield front
        server.shutdown()
