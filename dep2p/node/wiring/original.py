"""Keeps a restored copy of a node from starting while its original runs.

Members use a peer's newest connection, so the copy would take the original's messages. A node therefore records its
addresses, and a copy asks there before it dials any member. A start without a network, as in a drill, proves nothing,
so the copy asks at each start until it has met a member.
"""

import logging
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

import trio
from msgspec import structs

from dep2p.base.limits import Limits
from dep2p.base.seams import threads
from dep2p.config.node_record import record_if_readable, update_record
from dep2p.errors import ConfigError, PeerNotFoundError, StoreError
from dep2p.host.interface import Connection, Host, HostEvent, ListenAddrsChanged
from dep2p.identity import Identity
from dep2p.node.realm.interface import RealmGate
from dep2p.node.wiring.host_factory import NetworkOptions, libp2p_host
from dep2p.types import PeerId

_ORIGINAL_TIMEOUT_S: Final = 5.0

_logger = logging.getLogger("dep2p.storage")


async def refuse_running_original(data_dir: Path | None, peer: PeerId, limits: Limits, network: NetworkOptions) -> None:
    """Raise ConfigError if a restored node has met no member yet, and another node proves that it has the same key."""
    if data_dir is None:
        return
    record = record_if_readable(data_dir)
    # A backup of 0.11.0 or earlier has only the settings.
    addrs = (*record.addrs, *network.advertise) if record.restored else record.original_addrs
    if addrs and (found := await _answering_addr(peer, addrs, limits, network)):
        raise ConfigError(
            f"this node was restored from a backup, and its original still runs at {found}: stop that first, or this "
            "copy would take its messages",
            "D3010",
        )
    if addrs and record.restored:
        await _update(data_dir, original_addrs=addrs)


def forget_original_at_first_member(data_dir: Path, gate: RealmGate, nursery: trio.Nursery) -> None:
    """End the search for a restored node's original once a member of this realm has connected."""
    is_searching = bool(record_if_readable(data_dir).original_addrs)

    def on_verified(_connection: Connection) -> None:
        nonlocal is_searching
        if is_searching and not nursery.cancel_scope.cancel_called:
            is_searching = False
            nursery.start_soon(partial(_update, data_dir, original_addrs=()))

    if is_searching:
        gate.subscribe_verified(on_verified)


async def _update(data_dir: Path, **addresses: tuple[str, ...]) -> None:
    try:
        await threads.run_sync(partial(update_record, data_dir, **addresses))
    except (OSError, StoreError) as error:
        _logger.warning("cannot record addresses, so a restored copy of this node may not find its original: %s", error)


async def _answering_addr(peer: PeerId, addrs: Sequence[str], limits: Limits, network: NetworkOptions) -> str | None:
    """Dial with a new key, from a host that does nothing else."""
    quiet = structs.replace(
        network,
        listen=(),
        advertise=(),
        bootstrap=(),
        rendezvous=(),
        mdns=False,
        dht=False,
        relay="off",
        port_mapping="off",
        lossy_paths="off",
    )
    async with libp2p_host(Identity.generate(), limits, None, quiet) as host:
        try:
            return (await host.dial(peer, addrs, timeout_s=_ORIGINAL_TIMEOUT_S)).remote_addr
        except PeerNotFoundError:
            return None


def record_new_addrs(data_dir: Path, host: Host, nursery: trio.Nursery) -> Callable[[], None]:
    """Record each change of the host's addresses: a daemon often starts before its network. Returns what ends that."""
    in_order = trio.Lock()

    async def write() -> None:
        async with in_order:
            await _update(data_dir, addrs=tuple(host.listen_addrs()))

    def on_event(event: HostEvent) -> None:
        if isinstance(event, ListenAddrsChanged) and not nursery.cancel_scope.cancel_called:
            nursery.start_soon(write)

    return host.subscribe(on_event)
