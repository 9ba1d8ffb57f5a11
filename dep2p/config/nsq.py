"""[nsq]: NSQ clients on the node's queues."""

from dataclasses import dataclass
from typing import Final, Literal

LOOKUPDS_MAX: Final = 16


@dataclass(frozen=True, slots=True, kw_only=True)
class NsqConfig:
    """[nsq]: let NSQ clients use the queues; a queue is a topic. On loopback every program on this machine can then
    use them; on any other address clients need TLS and a token.

    Limits apply to each connection and to all together. One connection can use at most 7/8 of a shared limit.
    """

    listen: str = ""
    """HOST:PORT for NSQ's TCP protocol, such as "127.0.0.1:4150"; "" disables it."""
    http: str = ""
    """HOST:PORT for nsqd's HTTP API, such as "127.0.0.1:4151"; "" disables it. Beyond loopback it answers /ping, and
    sends all other requests to https."""
    https: str = ""
    """HOST:PORT for the same API over TLS, such as "0.0.0.0:4152"; "" disables it."""
    lookup_http: str = ""
    """HOST:PORT for nsqlookupd's HTTP API, answered for the whole realm, such as "0.0.0.0:4161"; "" disables it. It
    requires no token: its clients see the names of topics and channels, and the addresses of nodes."""
    lookupd: tuple[str, ...] = ()
    """TCP addresses of up to 16 nsqlookupd servers to register with, such as "lookup1:4160"; needs listen and http."""
    broadcast_address: str = "auto"
    """Name or address of this machine that look-ups give to clients; "auto" is the address in listen, or the host
    name."""
    auth: Literal["auto", "always"] = "auto"
    """Which listeners require a token from `dep2p token create`: "auto" means those that are not on loopback, and
    "always" means all."""
    tls_cert_file: str = "auto"
    """Certificate in PEM. "auto" creates <data_dir>/nsq.crt if https is set or a listener requires a token."""
    tls_key_file: str = "auto"
    """Its private key in PEM, mode 0600 or 0640; "auto": <data_dir>/nsq.key."""
    tls_client_ca_file: str = ""
    """CA certificate in PEM for https clients that cannot send a token, such as nsqadmin. A client certificate signed
    by this CA acts as the token whose name is the certificate's common name."""
    max_attempts: int = 0
    """Deliveries before a message becomes a dead letter, in topics that NSQ clients create. 0 means no limit: the
    client decides when to give up."""
    realm: str = ""
    """Name of a joined realm whose queues on this node NSQ clients use; "" uses the local queues."""
    connections_max: int = 1_024
    """Connections to each listener; above it the oldest one that has sent no command, or has not authenticated, is
    closed."""
    memory_bytes_max: int = 268_435_456
    """Memory of all clients: publishes that are not durable yet, incomplete commands, and what clients have not read. A
    connection whose share is used up waits."""
    publishes_pending_max: int = 32_768
    """Messages of all clients that are not durable yet. A connection whose share is used up waits."""
    topics_max: int = 10_000
    """Maximum number of topics; a client that tries to create another gets an error."""
    topics_per_s: float = 20.0
    """Topics that one connection may create per second, after a burst of 200; further ones wait. 0 means no limit."""
    messages_per_s: float = 0.0
    """Messages that one connection may publish per second, after a burst of ten seconds' worth; further ones wait. 0
    means no limit."""
