"""The listeners of [nsq], their certificate, and what each demands of its clients."""

import ipaddress
import socket
from pathlib import Path
from typing import Literal

from dep2p.config.nsq import NsqConfig
from dep2p.config.validation import split_address
from dep2p.daemon.http.certificate import ListenerCertificate
from dep2p.daemon.http.client_listeners import ClientListener, hosts_of, is_loopback, open_client_listeners
from dep2p.errors import ConfigError
from dep2p.host.server_tls import ServerTls

ListenerKind = Literal["listen", "http", "https", "lookup_http"]
"""The key of a listener in [nsq]."""


def addresses_of(config: NsqConfig) -> dict[ListenerKind, str]:
    """Return the address of each listener; "" for one that is off."""
    return {
        "listen": config.listen,
        "http": config.http,
        "https": config.https,
        "lookup_http": config.lookup_http,
    }


def open_listeners(config: NsqConfig) -> dict[ListenerKind, ClientListener]:
    """Open all listeners of [nsq], or none. Raises ConfigError, :class:`Problem` D3005."""
    return open_client_listeners("nsq", addresses_of(config), config.auth)


def broadcast_address(config: NsqConfig) -> str:
    """Return the name or address that look-ups give to clients."""
    if config.broadcast_address != "auto":
        return config.broadcast_address
    host, _port = split_address(config.listen or config.https or config.http or "127.0.0.1:0", "[nsq]")
    return socket.gethostname() if host != "localhost" and ipaddress.ip_address(host).is_unspecified else host


def nsq_certificate(config: NsqConfig, data_dir: Path) -> ListenerCertificate | None:
    """Check the listeners' settings, and return their certificate if they need one. Raises ConfigError."""
    if config.lookupd and not (config.listen and config.http):
        raise ConfigError("[nsq] lookupd: an nsqlookupd needs both ports of a node. Set listen and http, too.")
    if config.tls_client_ca_file and not config.https:
        raise ConfigError("[nsq] tls_client_ca_file applies only to the https listener. Set https, too.")
    certificate = ListenerCertificate("nsq", config.tls_cert_file, config.tls_key_file, data_dir)
    hosts = hosts_of("nsq", addresses_of(config)).values()
    has_tokens = config.auth == "always" or not all(map(is_loopback, hosts))
    return certificate if hosts and (config.https or config.tls_cert_file != "auto" or has_tokens) else None


def listener_tls(config: NsqConfig, data_dir: Path, *, asks_certificate: bool) -> ServerTls:
    """Load the certificate for a listener; "auto" makes it first. Raises :class:`Problem` D3005."""
    certificate = ListenerCertificate("nsq", config.tls_cert_file, config.tls_key_file, data_dir)
    hosts = [broadcast_address(config), *hosts_of("nsq", addresses_of(config)).values()]
    return certificate.serve(hosts, config.tls_client_ca_file if asks_certificate else "")
