"""The gate between browsers and the control API, and its logins."""

import hashlib
import re
import tomllib
from collections import Counter
from pathlib import Path

import httpx
import pytest
import trio
import trio.testing

from dep2p.config.dashboard import DashboardConfig
from dep2p.config.loader import load_config
from dep2p.daemon.api.app import all_routes
from dep2p.daemon.asgi import HttpResponse, Receive, Scope, Send
from dep2p.daemon.dashboard.gate import (
    KEY_HEADER,
    OPERATOR_ROUTES,
    READ_ONLY_ROUTES,
    STATIC,
    DashboardGate,
    read_static_files,
)
from dep2p.daemon.dashboard.logins import LINK_TTL_S, LOGINS_MAX, DashboardLogins
from dep2p.daemon.problems import Problem
from dep2p.errors import ConfigError
from tests.daemon.api.harness import Served


class Gated:
    """A gate before an API that notes what reaches it."""

    def __init__(self, folder: Path, url: str = "") -> None:
        self.now = 1_000.0
        self.reached: list[Scope] = []
        self.logins = DashboardLogins(folder / "dashboard.json", 3_600, lambda: self.now)
        gate = DashboardGate(self._api, self.logins, DashboardConfig(url=url), read_static_files(), Counter(), "ann")
        self.http = httpx.AsyncClient(transport=httpx.ASGITransport(gate), base_url=url or "http://127.0.0.1:4782")

    async def _api(self, scope: Scope, receive: Receive, send: Send) -> None:
        self.reached.append(scope)
        await HttpResponse(b"", "text/plain")(scope, receive, send)

    async def log_in(self, *, read_only: bool = False) -> httpx.Response:
        answer = await self.http.post("login", headers={KEY_HEADER: self.logins.new_link(read_only=read_only)})
        self.http.headers[KEY_HEADER] = answer.json()["key"]
        return answer


@pytest.mark.parametrize("role", ["none", "read-only", "operator"])
async def test_of_all_routes_a_login_reaches_those_of_its_list(tmp_path: Path, served: Served, role: str) -> None:
    gated = Gated(tmp_path)
    if role != "none":
        await gated.log_in(read_only=role == "read-only")
    passed: set[str] = set()
    for route in all_routes():
        method, path = route.name.split(" ")
        if (await gated.http.request(method, re.sub(r"\{\w+\}", "a%2Fb", path))).is_success:
            passed.add(route.name)
    lists = {"none": (), "read-only": READ_ONLY_ROUTES, "operator": (*READ_ONLY_ROUTES, *OPERATOR_ROUTES)}
    assert passed == set(lists[role]) and len(gated.reached) == len(passed)
    assert (await gated.http.get("v1/monitor/events?t%61ble=l%6fg")).is_success == (role == "operator")
    assert not passed & {"POST /v1/shutdown", "POST /v1/dashboard/logins", "POST /v1/trace/start"}


@pytest.mark.parametrize(
    ("header", "value", "code"),
    [
        ("host", "evil.example:4782", "D6023"),
        ("host", "127.0.0.1.evil.example", "D6023"),
        ("host", "", "D6023"),
        ("origin", "http://127.0.0.1:8000", "D6023"),
        ("origin", "null", "D6023"),
        ("origin", "https://", "D6023"),
        ("sec-fetch-site", "same-site", "D6023"),
        ("sec-fetch-site", "cross-site", "D6023"),
        (KEY_HEADER, "", "D6021"),
        ("cookie", "dep2p_ann=guess", "D6021"),
        ("cookie", '";;=', "D6021"),
    ],
)
async def test_one_wrong_header_is_enough_for_a_refusal(tmp_path: Path, header: str, value: str, code: str) -> None:
    gated = Gated(tmp_path)
    await gated.log_in()
    assert (await gated.http.post("v1/queues", headers={header: value})).json()["code"] == code
    assert not gated.reached
    assert (await gated.http.post("v1/queues", headers={"origin": "http://127.0.0.1:4782"})).is_success


async def test_no_path_leads_out_of_the_pages_and_each_answer_has_the_policy(tmp_path: Path) -> None:
    gated = Gated(tmp_path)
    for path, status in (("/", 200), ("/%2e%2e/gate.py", 401), ("/vendor/..%2f..%2fgate.py", 401)):
        answer = await gated.http.get(path)
        assert answer.status_code == status
        assert "frame-ancestors 'none'" in answer.headers["content-security-policy"]


async def test_behind_a_proxy_the_cookie_is_secure_and_the_prefix_may_stay_or_go(tmp_path: Path) -> None:
    gated = Gated(tmp_path, "https://ops.example.org/dep2p/")
    gated.http.headers.update({"origin": "https://ops.example.org", "authorization": "Basic YTpi"})
    cookie, *attributes = (await gated.log_in()).headers["set-cookie"].split("; ")
    assert {"Secure", "HttpOnly", "SameSite=strict", "Path=/dep2p/"} <= set(attributes)
    await gated.http.get("v1/status")
    await gated.http.get("http://127.0.0.1:4782/v1/status", headers={"cookie": cookie})
    await gated.http.get("v1/status", headers={"origin": "http://ops.example.org"})
    assert [scope["raw_path"] for scope in gated.reached] == [b"/v1/status"] * 2
    assert b"authorization" not in dict(gated.reached[0]["headers"])


async def test_links_and_logins_expire_and_are_bounded(tmp_path: Path) -> None:
    gated = Gated(tmp_path)
    late = gated.logins.new_link(read_only=False)
    gated.now += LINK_TTL_S
    with pytest.raises(Problem, match="five minutes"):
        await gated.logins.redeem(late)
    for _ in range(LOGINS_MAX + 2):
        await gated.log_in()
    assert len(gated.logins) == LOGINS_MAX
    gated.now += 3_600
    assert (await gated.http.get("v1/status")).status_code == 401


async def test_a_login_outlives_a_restart_a_logout_does_too_and_the_file_has_no_secret(tmp_path: Path) -> None:
    logins, file = Gated(tmp_path).logins, tmp_path / "dashboard.json"
    kept, ended = [await logins.redeem(logins.new_link(read_only=True)) for _ in range(2)]
    await logins.end(ended[0])
    assert file.stat().st_mode & 0o077 == 0 and not any(secret in file.read_text() for secret in kept[1:])
    again = Gated(tmp_path).logins
    await again.load()
    assert again.find(*kept[1:]).read_only and len(again) == 1


async def test_a_file_that_cannot_be_read_or_written_keeps_no_operator_out(tmp_path: Path) -> None:
    (tmp_path / "dashboard.json").write_bytes(b'{"port": \xff')
    for gated in (Gated(tmp_path), Gated(tmp_path / "missing")):
        await gated.logins.load()
        await gated.log_in()
        assert (await gated.http.get("v1/status")).is_success


async def test_a_feed_ends_with_its_login(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    logins = Gated(tmp_path).logins
    login, _, _ = await logins.redeem(logins.new_link(read_only=False))
    with pytest.raises(Problem, match="has expired"), logins.while_valid(login):
        await trio.sleep(10_000)
    assert trio.current_time() == 3_600


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        ({"dashboard.listen": "0.0.0.0:4782"}, "not a loopback"),
        ({"dashboard.url": "http://ops.example.org/"}, "not an HTTPS"),
        ({"dashboard.url": "https://ops.example.org/"}, "a fixed port"),
        ({"dashboard.login_ttl_s": "0"}, "out of range"),
    ],
)
def test_unsafe_settings_are_refused(flags: dict[str, object], text: str) -> None:
    with pytest.raises(ConfigError, match=text):
        load_config(flags=flags)


def test_vendored_files_are_unchanged_and_have_their_licences() -> None:
    vendor, known = STATIC / "vendor", {"packages.toml"}
    for name, package in tomllib.loads((vendor / "packages.toml").read_text()).items():
        known |= {f"{name}.LICENSE", *package["files"]}
        for file, digest in package["files"].items():
            assert hashlib.sha256((vendor / file).read_bytes()).hexdigest() == digest
    assert {path.name for path in vendor.iterdir()} == known
