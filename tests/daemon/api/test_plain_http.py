"""Topics for devices and web pages that have only HTTP."""

import json
import re

import httpx
import pytest

from dep2p.calls.mqtt_hint import mqtt_filter_hint
from dep2p.config.loader import load_config
from dep2p.daemon.api.app import all_routes
from dep2p.daemon.bounds import ControlBounds
from dep2p.errors import ConfigError
from tests.daemon.api.harness import TOKEN, serving

MESSAGES = "/v1/topics/chat/messages"
ORIGIN = "https://app.example.com"
ALLOWED = "access-control-allow-origin"


@pytest.fixture
def served():
    with serving(ControlBounds(heartbeat_s=0.02), {"control.origins": ["https://App.example.com/"]}) as api:
        yield api


@pytest.fixture
def page(served):
    secret = served.http.post("/v1/tokens", json={"name": "page", "rights": ["subscribe:chat"]}).json()["secret"]
    with httpx.Client(
        base_url=f"http://127.0.0.1:{served.tcp_port}",
        headers={"origin": ORIGIN, "accept": "text/event-stream"},
        params={"access_token": secret},
        trust_env=False,
        verify=False,
        timeout=60,
    ) as client:
        yield client


@pytest.mark.parametrize(
    ("query", "kind", "body", "is_typed"),
    [
        ("", "text/plain", b"21.5", True),
        ("&raw=1", "application/json", b'{"data": "aGk="}', True),
        ("&raw=1", "application/octet-stream", b"\xff\x00", False),
        ("&raw=1", "application/x-www-form-urlencoded", b"", False),
    ],
)
def test_a_raw_body_is_published_unchanged(served, query, kind, body, is_typed):
    served.http.post(f"{MESSAGES}?on_no_peers=ok{query}", content=body, headers={"content-type": kind})
    assert served.node.pubsub().published == [("chat", body, "ok")]
    assert served.node.pubsub().published_headers == [{"content-type": kind} if is_typed else {}]


def test_a_json_call_that_is_labelled_as_text_is_still_a_call(served):
    served.http.post(MESSAGES, content=b' {"data": "aGk="}', headers={"content-type": "text/plain;charset=UTF-8"})
    assert served.node.pubsub().published == [("chat", b"hi", "error")]


def test_a_refused_body_names_the_remedy(served):
    assert "?raw=1" in served.http.post(MESSAGES, json={"celsius": 21}).json()["detail"]
    assert "retain" in served.http.post(MESSAGES + "?raw=1&retian=1", content=b"1").json()["detail"]
    assert served.http.post(MESSAGES + "?raw=1", content=bytes(2**20 + 1)).status_code == 413
    assert not served.node.pubsub().published


def test_heartbeats_add_no_line_to_a_quiet_subscription(served):
    with served.http.stream("GET", MESSAGES) as feed:
        pieces = feed.iter_raw()
        received = next(pieces) + next(pieces)
        served.do(served.node.pubsub().deliver, b"hi")
        while b"\n" not in received:
            received += next(pieces)
    assert json.loads(received.splitlines()[0])["data"] == "aGk="


def test_a_page_follows_a_topic_by_events(served, page):
    with page.stream("GET", MESSAGES) as feed:
        assert (feed.headers[ALLOWED], feed.headers["content-type"]) == (ORIGIN, "text/event-stream")
        lines = feed.iter_lines()
        assert feed.headers["x-accel-buffering"] == "no"
        assert "id: 0" in lines
        assert ":" in lines
        fields = (line for line in lines if line not in (":", "", "id: 0"))
        for body, shown in (("°C\n\nid: 1".encode(), ("°C\n\nid: 1", "utf-8")), (b"\xff", ("/w==", "base64"))):
            served.do(served.node.pubsub().deliver, body)
            event = json.loads(next(fields).removeprefix("data: "))
            assert (event["data"], event["encoding"]) == shown
        served.do(served.control.subscriptions.end_all)
        assert next(fields) == "event: notice"
        assert "D3006" in next(fields)


def test_an_event_stream_without_history_begins_with_its_first_message():
    with serving(ControlBounds(heartbeat_s=3_600)) as api:
        with api.http.stream("GET", MESSAGES, headers={"accept": "text/event-stream"}) as feed:
            api.do(api.node.pubsub().deliver, b"hi")
            assert next(feed.iter_lines()).startswith("data: ")


def test_a_page_that_reconnects_without_history_is_told_of_a_gap(page):
    with page.stream("GET", MESSAGES, headers={"last-event-id": "0"}) as feed:
        assert "lagged" in next(line for line in feed.iter_lines() if line.startswith("data:"))


def test_a_page_needs_an_allowed_origin_and_an_issued_token_with_the_right(page):
    stranger = page.get(MESSAGES, headers={"origin": ORIGIN + ".test"})
    assert "control.origins" in stranger.json()["detail"] and ALLOWED not in stranger.headers
    assert page.get("/v1/topics/other/messages").status_code == 403
    assert page.get(MESSAGES, params={"access_token": TOKEN}).status_code == 401
    page.params = {}
    assert page.get(MESSAGES).status_code == 401
    preflight = page.options(MESSAGES)
    assert (preflight.status_code, preflight.headers[ALLOWED]) == (204, ORIGIN)
    assert page.options(MESSAGES, headers={"origin": "null"}).status_code == 401


@pytest.mark.parametrize("section", ["control", "mqtt"])
@pytest.mark.parametrize("origin", ["*", "null", "example.com", "https://example.com/app", "https://example.com:443"])
def test_a_setting_that_is_no_origin_is_refused(tmp_path, section, origin):
    with pytest.raises(ConfigError, match="is not an origin"):
        load_config(flags={"node.data_dir": str(tmp_path), f"{section}.origins": [origin]})


def test_a_subscription_with_mqtt_wildcards_gets_a_hint(served, caplog):
    with served.http.stream("GET", "/v1/topics/barn%2F%2B%2Ftemp/messages"):
        assert "'barn.*.temp'" in caplog.text
    assert all(mqtt_filter_hint(name).endswith("'sensors.>'") for name in ("sensors/#", "sensors.#"))
    assert not any(map(mqtt_filter_hint, ("c++", "#general", "a/b", "sensors.>")))


@pytest.mark.parametrize("query", ["realm=other", "reliable=1", "retain=1"])
def test_a_json_publish_refuses_options_in_its_query(served, query):
    answer = served.http.post(f"{MESSAGES}?{query}", json={"data": "aGk="})
    assert answer.status_code == 400 and "JSON object" in answer.json()["detail"]
    assert not served.node.pubsub().published


def test_every_route_refuses_a_parameter_that_it_does_not_declare(served):
    for route in all_routes():
        path = re.sub(r"\{\w+\}", "x", route.path)
        name = "nonsense" if "realm" in route.types.query else "realm"
        answer = served.http.request(route.methods[0], f"{path}?{name}=test")
        assert (answer.status_code, answer.json().get("field")) == (400, name), route.path
