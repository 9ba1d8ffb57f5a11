"""Issued tokens: the routes that each right opens, revocation, expiry and the file."""

import json
import re
import stat
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest
import trio
from trio.testing import MockClock

from dep2p.daemon.api.app import all_routes
from dep2p.daemon.api.route_rights import owner_only
from dep2p.daemon.problems import Problem
from dep2p.daemon.tokens import TokenTable
from dep2p.identity import Identity
from dep2p.protocols.rights.right_set import ALL_RIGHTS, RightKind, RightSet
from dep2p.testing import open_nodes
from tests.daemon.api.harness import Served

NAMED_KINDS = [kind for kind in RightKind if kind not in (RightKind.OBSERVE, RightKind.METRICS, RightKind.TRACE)]
HEALTH = {"GET /healthz", "GET /readyz"}


@contextmanager
def program(served: Served, *rights: str) -> Generator[httpx.Client]:
    made = served.http.post("/v1/tokens", json={"name": "app", "rights": rights})
    assert made.status_code == 201, made.text
    headers = {"authorization": f"Bearer {made.json()['secret']}"}
    with httpx.Client(base_url=f"http://127.0.0.1:{served.tcp_port}", headers=headers, timeout=30) as http:
        yield http


def route_names(served: Served) -> list[str]:
    return [each.name for each in all_routes()]


def open_routes(served: Served, *rights: str) -> set[str]:
    """Call every route about the name ``x``; return those that do not deny the token."""
    found: set[str] = set()
    with program(served, *rights) as http:
        for name in route_names(served):
            method, path = re.sub(r"\{\w+\}", "x", name).split()
            query = {"name": "x", "accept": "x", "serve": "x"}
            with http.stream(method, path, params=query, json={"name": "x"} if method == "POST" else None) as answer:
                if answer.status_code != 403:
                    found.add(name)
    return found


def test_a_scraper_reads_metrics_and_nothing_else(served: Served) -> None:
    assert open_routes(served, "metrics") == {*HEALTH, "GET /metrics"}


def test_an_observer_changes_nothing_and_reads_no_payload(served: Served) -> None:
    opened = open_routes(served, "observe")
    assert {"GET /v1/status", "GET /v1/queues/{queue}", "GET /metrics"} <= opened
    assert all(name.startswith("GET ") for name in opened)
    assert not [name for name in opened if re.search("/(messages|export|dead.*|notifies|items|streams)$", name)]


def test_rights_for_other_names_open_only_routes_that_need_a_secret_id(served: Served) -> None:
    opened = open_routes(served, *(f"{kind}:y" for kind in NAMED_KINDS))
    assert {name for name in opened if "{id}" not in name and "{consumer}" not in name} == {
        *HEALTH,
        "POST /v1/answers",
        "POST /v1/subscriptions/flush",  # it only waits, as a subscription to any name does
    }


def test_a_token_from_before_the_right_to_trace_does_not_gain_it(served: Served) -> None:
    of_members = {name for name in (each.name for each in all_routes()) if re.search("trace/(members|peers)", name)}
    assert not open_routes(served, *ALL_RIGHTS.to_wire()) & of_members
    served.http.delete("/v1/tokens/app")
    assert open_routes(served, "trace") == HEALTH | of_members


def test_all_rights_together_do_not_make_an_owner(served: Served) -> None:
    opened = open_routes(served, *RightKind)
    assert opened == {each.name for each in all_routes() if each.rule is not owner_only}
    assert not [name for name in opened if re.search("/(tokens|config|shutdown|drain|invite)", name)]


def test_a_denial_names_the_right_and_no_spelling_gets_round_it(served: Served) -> None:
    with program(served, "subscribe:a.*", "serve:a") as http:
        for topic in ("a.>", "a.%3E", "*.b", "b", "a.b.c"):
            assert http.get(f"/v1/topics/{topic}/messages").status_code == 403, topic
        assert http.get("/v1/topics/a.b/c/messages").status_code == 404
        assert http.get("/v1/notifies?name=a&name=b").status_code == 400
        twice = http.post("/v1/replies", content=b'{"name": "a", "name": "b"}').json()
        assert (twice["code"], twice["detail"]) == ("D4040", "the token 'app' lacks the right serve:b")
        with http.stream("POST", "/v1/replies", json={"name": "a"}) as allowed:
            assert allowed.status_code == 200
    assert served.control.counts["token_denied"] == 6


def test_revoking_ends_an_open_subscription_and_refuses_the_next_call_on_any_listener(served: Served) -> None:
    with program(served, "subscribe") as http, http.stream("GET", "/v1/topics/chat/messages") as feed:
        bearer = {"authorization": http.headers["authorization"]}
        assert served.http.get("/v1/config", headers=bearer).status_code == 403
        assert served.http.delete("/v1/tokens/app").json()["open_calls"] == 1
        assert json.loads(feed.read())["error"]["code"] == "D1008"
        assert http.get("/healthz").status_code == served.http.get("/healthz", headers=bearer).status_code == 401
    assert served.do(served.control.subscriptions.by_kind) == {}
    assert served.http.delete("/v1/tokens/app").json()["code"] == "D4041"


@pytest.mark.parametrize(
    "wrong", [{"name": "a/b"}, {"name": ".."}, {"rights": []}, {"rights": ["pubish"]}, {"expires_s": 0}], ids=str
)
def test_a_wrong_field_of_a_new_token_is_named(served: Served, wrong: dict[str, object]) -> None:
    problem = served.http.post("/v1/tokens", json={"name": "a", "rights": ["serve"], **wrong}).json()
    assert (problem["code"], [problem["field"]]) == ("D1005", list(wrong))


async def test_tokens_outlive_a_restart_and_the_file_has_no_secret(tmp_path: Path) -> None:
    path = tmp_path / "tokens.json"
    table = TokenTable(path)
    (_, kept), (_, revoked) = await table.create("kept", ALL_RIGHTS), await table.create("gone", ALL_RIGHTS)
    await table.revoke("gone")
    with pytest.raises(Problem, match="already"):
        await table.create("kept", ALL_RIGHTS)
    again = TokenTable(path)
    assert again.find(kept.encode()) and not again.find(revoked.encode())
    assert kept[-20:] not in path.read_text() and stat.S_IMODE(path.stat().st_mode) == 0o600
    path.write_text("[{")
    with pytest.raises(Problem, match="cannot read the tokens"):
        TokenTable(path)


@pytest.mark.parametrize("end", ["expiry", "removal of its member"])
async def test_a_token_keeps_all_its_terms_through_restarts_and_reloads(tmp_path: Path, end: str) -> None:
    now_s, members = 1_000.0, [Identity.generate().peer_id]

    def start() -> TokenTable:
        return TokenTable(tmp_path / "tokens.json", lambda: now_s, is_member=members.__contains__)

    first = start()
    token, secret = await first.create("app", RightSet.parse("publish:news"), 60, members[0])
    terms = first.summary(token)
    now_s += 59
    await start().create("other", ALL_RIGHTS)  # writes again what it has read
    await first.reload()
    tables = [first, start()]
    assert all(each.summaries()[0] == terms and each.find(secret.encode()) for each in tables)
    if end == "expiry":
        now_s += 2
    else:
        members.clear()
    assert not any(each.find(secret.encode()) or each.named("app") for each in [*tables, start()])


async def test_a_token_is_dead_although_the_disk_fails_and_the_owner_can_try_again(tmp_path: Path) -> None:
    path = tmp_path / "tokens.json"
    table = TokenTable(path)
    _, secret = await table.create("app", ALL_RIGHTS)
    path.unlink()
    path.mkdir()
    with pytest.raises(Problem, match="cannot write"):
        await table.revoke("app")
    assert table.find(secret.encode()) is None
    path.rmdir()
    await table.revoke("app")
    assert TokenTable(path).summaries() == []


async def test_expiry_ends_the_work_of_a_token(tmp_path: Path, autojump_clock: MockClock) -> None:
    table = TokenTable(tmp_path / "tokens.json", trio.current_time)
    token, secret = await table.create("app", ALL_RIGHTS, 60)
    with table.in_use(token):
        await trio.sleep(3_600)
    assert trio.current_time() == 60
    assert table.find(secret.encode()) is None and table.summary(token).expired


async def test_the_token_of_a_member_ends_with_its_open_calls_at_the_removal(tmp_path: Path) -> None:
    async with open_nodes(2) as (ann, eve):
        path, is_member = tmp_path / "tokens.json", ann.roster.is_member
        table = TokenTable(path, is_member=is_member)
        ann.roster.subscribe(table.end_calls_of_former_members)
        with pytest.raises(Problem, match="not a member in any ledger"):
            await table.create("early", ALL_RIGHTS, member=eve.peer_id)
        await ann.governance().rotate()
        token, secret = await table.create("laptop", ALL_RIGHTS, member=eve.peer_id)
        assert TokenTable(path, is_member=is_member).find(secret.encode())
        with table.in_use(token) as call:
            await ann.governance().remove(eve.peer_id)
        assert call.cancel_called and not TokenTable(path, is_member=is_member).find(secret.encode())
        await ann.leave_realm(None)
        assert not table.find(secret.encode())


@pytest.mark.parametrize(("right", "opens"), [("orders", "shard"), ("orders.>", "plain")])
def test_a_token_tells_a_shard_from_a_plain_queue_with_such_a_name(served, right, opens):
    engine = served.node.queues.engine
    served.call(engine.open)
    served.call(served.control.nursery.start, engine.run)
    controller = Identity.generate().peer_id
    names = {"plain": "orders.2026.invoices", "shard": f"orders.1.{controller[-8:]}"}
    for kind, body in (("plain", {}), ("shard", {"access": {"administer": [controller]}})):
        assert served.http.post("/v1/queues", json={"name": names[kind], **body}).is_success
    with program(served, f"queue-consume:{right}") as http:
        statuses = {kind: http.get(f"/v1/queues/{name}").status_code for kind, name in names.items()}
    assert statuses == {"plain": 403, "shard": 403, opens: 200}
