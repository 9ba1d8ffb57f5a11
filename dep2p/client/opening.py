"""Finds the daemon that a program means. The one place of the client that reads the process's environment."""

import os

from dep2p.base.mistake_warnings import warn_once
from dep2p.client.reconnection.outages import ReconnectBounds
from dep2p.client.transport import MakeLink, Transport, link_of_this_loop
from dep2p.config.target import DaemonTarget, TargetArguments, find_daemon
lazy from dep2p.client.tls import TlsTrust


def transport_to(given: TargetArguments, bounds: ReconnectBounds | None = None) -> Transport:
    """Return the transport to the daemon that arguments, environment and contexts say. Raises ConfigError."""
    return transport_for(target_of(given), bounds)


def target_of(given: TargetArguments) -> DaemonTarget:
    """Return the daemon that arguments, environment and contexts say. Raises ConfigError."""
    if isinstance(given.socket, str) and "://" in given.socket:  # not shown, since a URL may hold a password
        warn_once(
            'the first argument of a client is the path of a socket, not a URL: omit it, or pass tcp="HOST:PORT"',
            "dep2p.client",
        )
    target = find_daemon(given, os.environ)
    for text in target.warnings:
        import logging  # commands start without it

        logging.getLogger("dep2p.client").warning("%s", text)
    return target


def transport_for(
    target: DaemonTarget, bounds: ReconnectBounds | None = None, make_link: MakeLink = link_of_this_loop
) -> Transport:
    """Return the transport to a daemon that is known. Raises ConfigError."""
    trust = None
    if target.is_tls:
        trust = TlsTrust(target.fingerprint, target.ca_file)
    socket = target.socket if target.member is None else target.member.socket
    transport = Transport(socket, target.tcp or None, target.token or None, trust, bounds, make_link, target.member)
    if target.origin != "default" and not target.origin.startswith("argument"):
        transport.where += f" ({target.origin})"
    return transport
