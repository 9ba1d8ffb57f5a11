"""Requests and routes of the daemon agree with those of Starlette."""

import re

import pytest
from starlette.requests import Request
from starlette.routing import compile_path

from dep2p.daemon.api.app import all_routes
from dep2p.daemon.api.routes.queues import table
from dep2p.daemon.api.routing import find_route
from dep2p.daemon.asgi import ClientDisconnect, HttpRequest, Message
from dep2p.daemon.problems import Problem


async def gone() -> Message:
    return {"type": "http.disconnect"}


@pytest.mark.parametrize("text", [b"", b"a", b"a=1&a=&b=%ff+%C3%A4", b"x={ ]; a=1; b=2", b"a=1;a = 2;a", b"\xff=\xfe"])
def test_headers_queries_and_cookies_are_read_alike(text: bytes) -> None:
    headers = [(b"host", text), (b"host", b"second"), (b"cookie", text)]
    scope: Message = {"type": "http", "method": "GET", "query_string": text, "headers": headers}
    ours, theirs = HttpRequest(scope, gone), Request(scope)
    assert ours.headers["host"] == theirs.headers["host"]
    assert ours.query() == theirs.query_params.multi_items()
    assert ours.cookie("a") == theirs.cookies.get("a", "")


def test_paths_match_alike() -> None:
    routes = all_routes()
    paths = {re.sub(r"\{\w+\}", part, route.path) for route in routes for part in ("", "a%2Fb", "a/messages")}
    paths |= {f"{path}/" for path in paths} | {"/v1/openapi-json"}
    for route in routes:
        has_slashes = route.path.startswith(("/v1/topics/", "/v1/services/"))
        pattern = compile_path(route.path.replace("}", ":path}") if has_slashes else route.path)[0]
        for path in paths:
            found = pattern.match(path)
            assert route.match(path) == (found and found.groupdict()), (route.name, path)


def test_the_routes_of_queues_and_no_others_have_their_prefix() -> None:
    assert [route for route in all_routes() if route.path.startswith("/v1/queue")] == table.ROUTES


def test_a_wrong_method_is_answered_with_all_methods_of_the_path() -> None:
    with pytest.raises(Problem, match=r"accepts only GET, HEAD, POST$"):
        find_route(all_routes(), "PUT", "/v1/peers")


async def test_a_body_that_breaks_off_does_not_look_complete() -> None:
    with pytest.raises(ClientDisconnect):
        await HttpRequest({"method": "POST", "headers": []}, gone).piece()
