"""What `test_routes.py` shares with other tests."""

import base64
from typing import Any

from dep2p.errors.codes import ERRORS

DATA = {"data": base64.b64encode(b"abc").decode(), "encoding": "base64"}


def problem(answer: Any, status: int, code: str) -> dict[str, Any]:
    assert answer.status_code == status, answer.text
    assert answer.headers["content-type"] == "application/problem+json"
    body: dict[str, Any] = answer.json()
    assert body["code"] == code, body
    assert body["status"] == status
    assert body["type"] == f"urn:dep2p:error:{code}"
    assert body["title"] == ERRORS[code].title
    assert body["detail"] and body["try"]
    return body
