"""What `test_http.py` shares with other tests."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import Any

import httpx

from dep2p.daemon.nsq.http import NsqHttp
from tests.daemon.nsq.world import NsqWorld, nsq_world


class Http:
    def __init__(self, client: httpx.AsyncClient, world: NsqWorld) -> None:
        self.client = client
        self.world = world

    async def get(self, path: str) -> httpx.Response:
        return await self.client.get(path)

    async def post(self, path: str, body: bytes = b"") -> tuple[int, str]:
        """Status, and the text or the message of the error."""
        answer = await self.client.post(path, content=body)
        assert answer.headers["x-nsq-content-type"] == "nsq; version=1.0"
        return answer.status_code, answer.json()["message"] if answer.status_code != 200 else answer.text

    async def stats(self) -> dict[str, Any]:
        answer: dict[str, Any] = (await self.get("/stats?format=json")).json()
        return answer


@asynccontextmanager
async def serving(**options: Any) -> AsyncGenerator[Http]:
    async with nsq_world(**options) as world:
        transport = httpx.ASGITransport(NsqHttp(world.server))  # pyright: ignore[reportArgumentType]
        async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1:4151") as client:
            yield Http(client, world)


async def bodies(world: NsqWorld) -> list[bytes]:
    return [each.body for each in await world.engine.inspector.peek("", "t", items_max=100)]
