"""The libp2p host of a node."""

from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Literal

from msgspec import Struct

from dep2p.base.limits import Limits
from dep2p.base.text.secret_text import SecretText
from dep2p.config.proxy import parse_proxy_url
from dep2p.host.interface import Host
from dep2p.identity import Identity
from dep2p.protocols.relay.duties import RelayMode
lazy from dep2p.host.discovery.sources import discovery_sources
lazy from dep2p.host.host import HostOptions, LibP2PHost
lazy from dep2p.host.libp2p_import import import_libp2p
lazy from dep2p.host.transports.web import WebOptions


class NetworkOptions(Struct, frozen=True, kw_only=True):
    """How a node is reached and finds peers; see `Node.open`."""

    listen: Sequence[str]
    advertise: Sequence[str]
    bootstrap: Sequence[str]
    mdns: bool
    dht: bool
    rendezvous: Sequence[str]
    relay: RelayMode
    port_mapping: Literal["auto", "off"]
    lossy_paths: Literal["auto", "off"]
    proxy: SecretText
    no_proxy: Sequence[str]
    proxy_fallback: bool
    wss_cert_file: Path | str
    wss_key_file: Path | str
    wss_ca_file: Path | str

    def __post_init__(self) -> None:
        for name, value in (("port_mapping", self.port_mapping), ("lossy_paths", self.lossy_paths)):
            if value not in ("auto", "off"):
                raise ValueError(f'{name} is {value!r}: it must be "auto" or "off"')
        if self.proxy == "auto":
            raise ValueError('a Node does not read the environment: pass the value of HTTPS_PROXY as proxy, or "off"')


def libp2p_host(
    identity: Identity, limits: Limits, data_dir: Path | None, network: NetworkOptions
) -> AbstractAsyncContextManager[Host]:
    """Make a host that runs while its block does. Raises ListenError on entry."""
    # Here, so that a MemoryHost needs no libp2p.
    import_libp2p()
    return LibP2PHost.open(
        identity,
        listen=network.listen,
        options=HostOptions(
            advertise=network.advertise,
            limits=limits,
            peerstore_path=None if data_dir is None else data_dir / "peers.sqlite",
            discovery=discovery_sources(
                mdns=network.mdns, dht=network.dht, bootstrap=network.bootstrap, rendezvous=network.rendezvous
            ),
            relay=network.relay,
            port_mapping=network.port_mapping,
            lossy_paths=network.lossy_paths,
            web=WebOptions(
                proxy=None if network.proxy == "off" else parse_proxy_url(network.proxy),
                no_proxy=tuple(network.no_proxy),
                proxy_fallback=network.proxy_fallback,
                cert_file=optional_path(network.wss_cert_file),
                key_file=optional_path(network.wss_key_file),
                ca_file=optional_path(network.wss_ca_file),
            ),
        ),
    )


def optional_path(file: Path | str) -> Path | None:
    """Return the file that a setting names, if any."""
    return Path(file).expanduser() if file else None
