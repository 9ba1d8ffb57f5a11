"""The keyword arguments of `Client.embedded`."""

from collections.abc import Sequence
from pathlib import Path
from typing import Literal

from dep2p.base.limits import Limits
from dep2p.calls.credentials import Realm
from dep2p.client.reconnection.outages import ReconnectOptions
from dep2p.gossipsub.params import GossipParams
from dep2p.gossipsub.scoring.params import ScoreParams
from dep2p.host.interface import Host
from dep2p.identity import Identity
from dep2p.node.pubsub.wire_formats import PublicPubSub
from dep2p.node.queues.settings import QueueSettings
from dep2p.node.tracing.settings import TraceSettings, TraceSharing
from dep2p.node.wiring.services import OutboxKind
from dep2p.protocols.relay.duties import RelayMode
from dep2p.protocols.rights.sealing import SealedNames


class EmbeddedOptions(ReconnectOptions, total=False):
    """The options of `Node.open`, with the same meanings and defaults, and the client's own."""

    realms: Sequence[Realm]
    data_dir: Path | str | None
    identity: Identity | None
    listen: Sequence[str]
    advertise: Sequence[str]
    bootstrap: Sequence[str]
    mdns: bool
    dht: bool
    rendezvous: Sequence[str]
    relay: RelayMode
    port_mapping: Literal["auto", "off"]
    lossy_paths: Literal["auto", "off"]
    proxy: str
    no_proxy: Sequence[str]
    proxy_fallback: bool
    wss_cert_file: Path | str
    wss_key_file: Path | str
    wss_ca_file: Path | str
    limits: Limits | None
    host: Host | None
    pubsub_params: GossipParams | None
    pubsub_scores: ScoreParams | None
    public_pubsub: bool | PublicPubSub
    trace_json: Path | str | None
    trace_dir: Path | str | None
    trace_settings: TraceSettings | None
    trace_sharing: TraceSharing | None
    outbox: OutboxKind
    queues: QueueSettings | None
    sealed: SealedNames | None
    leaf: bool
    intermittent: bool
