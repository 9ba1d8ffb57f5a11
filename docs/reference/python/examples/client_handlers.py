"""Wrap handlers in a hook, and answer with headers (client).

Shows: add_handler_hook, HandlerCall, Response, Client.on_message
"""

import asyncio
from collections.abc import Generator
from contextlib import contextmanager

from dep2p.client import Client, HandlerCall, Response, add_handler_hook


@contextmanager
def announced(call: HandlerCall) -> Generator[None]:
    print(call.kind, call.name)  # request price | topic asked
    yield


async def main() -> None:
    async with Client.open() as client:
        remove_hook = add_handler_hook(announced)

        @client.on_request("price")
        async def price(article: str) -> Response[int]:
            await client.publish("asked", article)
            return Response(4, {"unit": "cents"})

        @client.on_message("asked")
        async def asked(article: str) -> None:
            print(article)  # screw

        remove_hook()  # these two handlers keep it
        await client.handlers_ready()
        answer = await client.request(await client.peer_id(), "price", "screw", response_type=Response[int])
        print(answer.body, answer.headers["unit"])  # 4 cents


asyncio.run(main())
