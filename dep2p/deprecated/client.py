"""Methods of `Client` in release 0.1.0, on top of today's methods and routes. Queues and sessions have own modules."""
# pyright: reportPrivateUsage=false

from base64 import b64encode
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Generic, TypeVar, Unpack
from urllib.parse import quote

import anyio

from dep2p.api.control.link import OPTIONAL_SEND
from dep2p.base.aliases import warn
from dep2p.base.aliases.tables import KEYWORDS
from dep2p.base.arguments import check_options
from dep2p.base.encoding.bodies import Payload, encode_with_options
from dep2p.base.files.bounded_files import read_bytes
from dep2p.base.files.home_paths import home_path
from dep2p.client import (
    Client,
    ClientOutbox,
    ClientReceipt,
    ClientTopicPublish,
    DeliveryState,
    DeliveryStatus,
    IncomingRequest,
    Lagged,
    RealmFileError,
    SendOptions,
)
from dep2p.deprecated.results import as_json

if TYPE_CHECKING:
    from dep2p.realm.credentials import RealmChoice

T = TypeVar("T")
Json = dict[str, Any]


def given(**fields: T | None) -> dict[str, T]:
    """The fields that are not None."""
    return {name: value for name, value in fields.items() if value is not None}


class ConvertedLines(Generic[T]):
    """The lines of a feed as objects."""

    def __init__(self, lines: Any, convert: Callable[[Json], T]) -> None:
        self._lines = lines
        self._convert = convert

    def __aiter__(self) -> "ConvertedLines[T]":
        return self

    async def __anext__(self) -> T | Lagged:
        line = await self._lines.next_line()
        return Lagged(line["lagged"]) if "lagged" in line else self._convert(line)


# Messages


async def send(
    client: Client, *args: Any, wait_s: float = 0.0, when_full: str | None = None, **keywords: Any
) -> ClientReceipt:
    """Send reliably, as releases 0.1.0 and 0.3.0 did, but never wait for an absent receiver, as 0.2.0 did not."""
    warn("Client.send() without `reliable`", "reliable=True, which it means now, or reliable=False")
    if when_full not in (None, "wait", "error"):
        raise ValueError(f"Client.send(): when_full must be 'wait' or 'error', not {when_full!r}")
    if when_full is not None:
        keywords["wait"] = when_full == "wait"
    receipt: ClientReceipt
    if "wait" in keywords or not await client._transport.offers(OPTIONAL_SEND):
        receipt = await client.send(*args, reliable=True, **keywords)
    else:
        if "data" in keywords and "body" not in keywords:
            warn("Client.send(data=…)", "body=…")
            keywords["body"] = keywords.pop("data")
        receipt = await _send_optional(client, *args, **keywords)
    if wait_s:
        with anyio.move_on_after(wait_s):
            await receipt.wait()
    return receipt


async def _send_optional(
    client: Client, peer: str, name: str, body: Payload, *, realm: "RealmChoice" = None, **options: Unpack[SendOptions]
) -> ClientReceipt:
    check_options("send", options, SendOptions)
    return await client._send(peer, name, encode_with_options(body, options), realm, options, is_optional=True)


async def publish_reliably(client: Client, *args: Any, wait_s: float, **keywords: Any) -> ClientTopicPublish:
    """Publish, and wait for the acknowledgements for at most ``wait_s``."""
    warn("Client.publish_reliably(wait_s=…)", "wait() of its result")
    keywords["critical_peers"] = keywords.get("critical_peers") or None  # none meant all subscribers
    published = await client.publish_reliably(*args, **keywords)
    with anyio.move_on_after(wait_s):
        await published.wait()
    return published


async def broadcast(client: Client, name: str, data: bytes, *, timeout_s: float = 30.0, **options: Any) -> Json:
    """Ask all members."""
    answers = await client.broadcast_request(name, data, timeout_s=timeout_s, **options)
    return dict(answers.items())


def _published_id(published: ClientTopicPublish) -> str:
    return published.result.id.hex()


def _deadline_ms(request: IncomingRequest) -> int:
    return max(0, round((request.deadline_s - anyio.current_time()) * 1000))


def _request_id(request: IncomingRequest) -> str:
    """A text that tells this request from the others of the process."""
    return f"{id(request):x}{int(request.deadline_s * 1e6):x}"


published_id: property = property(_published_id)
deadline_ms: property = property(_deadline_ms)
request_id: property = property(_request_id)


# The outbox


async def outbox(messages: ClientOutbox, *, realm: str | None = None) -> object:
    """What waits in the outbox."""
    return as_json(await messages.listing(realm=realm))


async def flush_outbox(client: Client, *, wait_s: float, realm: str | None = None) -> int:
    """Wait for the outbox to become empty; return how many messages are left."""
    return await client.outbox.flush(timeout_s=wait_s, realm=realm)


async def drop_from_outbox(
    client: Client,
    *,
    message_id: str | None = None,
    peer: str | None = None,
    everything: bool = False,
    realm: str | None = None,
) -> int:
    """Drop messages. Unlike its successor, it drops all of them only when it is told to."""
    body = given(id=message_id, peer=peer, all=everything or None, realm=realm)
    return int((await client._transport.call("POST", "/v1/outbox/drop", body))["dropped"])


@asynccontextmanager
async def deliveries(
    client: Client, *, realm: str | None = None
) -> AsyncGenerator[AsyncIterator[DeliveryStatus | Lagged], None]:
    """The changes of state of reliable messages, with the name of their realm."""

    def status(line: Json) -> DeliveryStatus:
        state = DeliveryState(line["state"])
        return DeliveryStatus(
            line["id"], line["peer"], line["name"], state, line["tries"], line["reason"], line["realm"]
        )

    async with client._transport.lines("GET", "/v1/deliveries", params=given(realm=realm)) as lines:
        yield ConvertedLines(lines, status)


# Peers, realms and topics


async def limits(client: Client) -> object:
    """The daemon's limits."""
    answer = as_json(await client.admin.bounds())
    answer["node"] |= {old: answer["node"][new] for old, new in KEYWORDS["Limits"]["__init__"].items()}
    return answer


async def peer_connect(client: Client, addr: str, *, timeout_s: float | None = None) -> object:
    """Dial a peer."""
    return as_json(await client.connect(addr, timeout_s=timeout_s))


async def peer_disconnect(client: Client, peer: str) -> None:
    """Close the connections to a peer. Unlike its successor, it raises when there is none."""
    await client._transport.call("DELETE", f"/v1/peers/{quote(peer, safe='')}")


async def peer_ping(client: Client, peer: str, count: int = 1, timeout_s: float = 5.0) -> list[float | None]:
    """The seconds of each round trip; None for a lost one."""
    path, body = f"/v1/peers/{quote(peer, safe='')}/ping", {"count": count, "timeout_s": timeout_s}
    answer = await client._transport.call("POST", path, body, timeout_s=count * (timeout_s + 1) + 10)
    return [None if rtt_ms is None else rtt_ms / 1000 for rtt_ms in answer["rtts_ms"]]


async def realm_join(
    client: Client, *, invite: str | None = None, realm_file: Path | str | bytes | None = None
) -> Json:
    """Join by an invite, or by a realm file or its content."""
    if (invite is None) == (realm_file is None):
        raise ValueError("give either invite or realm_file")
    if isinstance(realm_file, Path | str):
        try:
            realm_file = await anyio.to_thread.run_sync(read_bytes, home_path(realm_file))
        except OSError as error:
            raise RealmFileError(f"cannot read the realm file {realm_file!s}: {error.strerror}") from None
    body = {"invite": invite} if realm_file is None else {"realm": b64encode(realm_file).decode("ascii")}
    return await client._transport.call("POST", "/v1/realms", body, timeout_s=120.0)


async def realm_leave(client: Client, realm: str) -> None:
    """Leave a realm."""
    await client.leave_realm(realm)


async def realm_members(client: Client, realm: str) -> object:
    """The members of a realm."""
    return as_json(await client.members(realm))


async def realm_invite(client: Client, realm: str, addrs: Sequence[str] = ()) -> str:
    """An invite to a realm."""
    return await client.invite(realm, addrs)


async def topic(client: Client, name: str, *, realm: str | None = None, public: bool = False) -> object:
    """The peers of a topic."""
    return as_json(await client.topic_peers(name, realm=realm, public=public))


# Traces


async def trace_start(client: Client, directory: Path | str | None = None, **settings: Any) -> object:
    """Start a trace."""
    return as_json(await client.tracer.start(directory, **settings))


async def trace_status(client: Client) -> object:
    """The state of the trace."""
    return as_json(await client.tracer.status())


async def trace_stop(client: Client) -> object:
    """Stop the trace."""
    return as_json(await client.tracer.stop())
