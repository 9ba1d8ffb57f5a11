"""`dep2p config check`: runs the checks of a daemon's start, but writes no file, takes no port and dials nobody.

The daemon that is to be restarted may be running, so a port or a store that is in use is no fault here.
"""

import itertools
import os
import socket
from pathlib import Path

import trio

from dep2p.base.files.presence import exists, is_dir
from dep2p.base.seams import time
from dep2p.base.system.permissions import is_own
from dep2p.base.system.process import user_id
from dep2p.config.loader import Config
from dep2p.config.validation import split_address
from dep2p.daemon.api.hub_health import certificate_findings
from dep2p.daemon.backup.directory import require_restored
from dep2p.daemon.http.certificate import ListenerCertificate
from dep2p.daemon.http.listeners import check_socket_path, read_token
from dep2p.daemon.lock import check_data_dir
from dep2p.daemon.mqtt.listeners import listeners_of, mqtt_certificates
from dep2p.daemon.nsq.listeners import addresses_of, nsq_certificate
from dep2p.daemon.queue_settings import queue_settings
from dep2p.daemon.recorded_start import check_recorded_node
from dep2p.daemon.settings import gossip_params, public_pubsub
from dep2p.daemon.tokens import TokenTable
from dep2p.daemon.trace_settings import trace_settings, trace_sharing
from dep2p.errors import ConfigError, Dep2pError
from dep2p.host.certificate_dates import read_certificate_dates
from dep2p.host.libp2p_import import import_libp2p
from dep2p.identity import Identity
from dep2p.node.wiring.host_factory import optional_path
from dep2p.node.wiring.validation import split_addr
from dep2p.storage.factory import open_url
lazy from dep2p.daemon.mqtt.bridge_settings import bridges_of
lazy from dep2p.daemon.mqtt.logins import MqttLogins
lazy from dep2p.host.addresses import announceable
lazy from dep2p.host.discovery.sources import discovery_sources
lazy from dep2p.host.transports.tcp import listenable
lazy from dep2p.host.transports.web import WebLayers, WebOptions

_Ports = dict[str, tuple[str, int]]
"""Host and port of each TCP listener, by its setting."""


def check_start(config: Config) -> None:
    """Raise ConfigError with the cause for which a daemon would not start. Blocks."""
    try:
        gossip_params(config.pubsub, config.limits)
        public_pubsub(config.pubsub)
        trace_settings(config.trace)
        trace_sharing(config.trace, config.trace_dir)
        queue_settings(config)
        if "://" in config.queues.store:
            open_url(config.queues.store, config.queues.sync, config.queues.replicas)
        _check_files(config)
        _check_ports(trio.run(_check_host, config) | _check_listeners(config))
    except ConfigError:
        raise
    except (Dep2pError, ValueError, OSError) as error:
        raise ConfigError(str(error)) from None


def certificate_warnings(config: Config) -> list[str]:
    """Return what `dep2p check` would say about the dates of the certificates that the settings name. Blocks."""
    files = {
        "wss": config.node.wss_cert_file,
        "control": config.control.tls_cert_file,
        "nsq": config.nsq.tls_cert_file,
        "mqtt": config.mqtt.tls_cert_file,
        **{f"mqtt.listeners.{each.name}": each.tls_cert_file for each in config.mqtt.listeners},
    }
    certificates = {
        listener: dates
        for listener, file in files.items()
        if file not in ("", "auto") and (dates := read_certificate_dates(Path(file).expanduser()))
    }
    return [each.text for each in certificate_findings(certificates, time.time())]


def _check_files(config: Config) -> None:
    data_dir = config.data_dir
    if exists(data_dir) and (user_id() != "0" or is_own(data_dir.stat())):  # root may check a service's settings
        check_data_dir(data_dir)
    _require_writable("[node] data_dir", config.lock_file)
    require_restored(data_dir)
    check_recorded_node(config)
    if exists(config.key_file):
        Identity.load(config.key_file)
    else:
        _require_writable("[node] key_file", config.key_file)
    TokenTable(data_dir / "tokens.json")
    check_socket_path(config.socket_path)
    _require_writable("[control] socket", config.socket_path)
    if config.trace.enabled:
        _require_writable("[trace] dir", config.trace_dir / "file")
    written = {"[log] file": config.log.file, "[pubsub] trace_json": config.pubsub.trace_json}
    if config.control.tcp or config.control.tls or config.control.over_realm:
        if exists(config.token_file):
            read_token(config.token_file, allows_open=config.control.token_file == "auto")  # start-up fixes its mode
        else:
            written["[control] token_file"] = str(config.token_file)
    for setting, path in ((setting, Path(text).expanduser()) for setting, text in written.items() if text):
        if not exists(path.parent) and not data_dir.is_relative_to(path.absolute().parent):
            raise ConfigError(f"{setting}: cannot open {path}: its folder is missing")
        _require_writable(setting, path)


def _require_writable(setting: str, file: Path) -> None:
    nearest = next((each for each in (file, *file.parents) if os.path.exists(each)), file)
    if is_dir(nearest) == (nearest == file):
        raise ConfigError(f"{setting}: {nearest} is {'a' if nearest == file else 'not a'} directory")
    if not os.access(nearest, os.W_OK):
        raise ConfigError(f"{setting}: this user cannot write to {nearest}")


async def _check_host(config: Config) -> _Ports:
    import_libp2p()
    node, ports = config.node, _Ports()
    discovery_sources(bootstrap=node.bootstrap, rendezvous=node.rendezvous)
    for text in node.bootstrap:
        split_addr(text)
    for text in node.advertise:
        announceable(text)
    cert, key, authorities = map(optional_path, (node.wss_cert_file, node.wss_key_file, node.wss_ca_file))
    layers = WebLayers(WebOptions(cert_file=cert, key_file=key, ca_file=authorities))
    await layers.check_files()
    for address in map(listenable, node.listen):
        if address.transport == "ws":
            await layers.acceptor(address)
        if address.host != "::":  # which takes no IPv4 here, and is skipped without IPv6
            ports[f"[node] listen {address.text}"] = address.host, 0 if address.transport == "quic" else address.port
    return ports


def _check_listeners(config: Config) -> _Ports:
    control, data_dir = config.control, config.data_dir
    if control.tls:
        ListenerCertificate("control", control.tls_cert_file, control.tls_key_file, data_dir).check()
    if certificate := nsq_certificate(config.nsq, data_dir):
        certificate.check(config.nsq.tls_client_ca_file)
    if config.mqtt.addresses:
        bridges_of(config.mqtt)
        for key, each in mqtt_certificates(config.mqtt, data_dir).items():
            each.check(listeners_of(config.mqtt)[key].tls_client_ca_file)
        for listener in (None, *config.mqtt.listeners):
            MqttLogins(config.mqtt, listener)
    addresses = {
        "[control] tcp": control.tcp,
        "[control] tls": control.tls,
        "[control] probes": control.probes,
        "[dashboard] listen": config.dashboard.listen if config.dashboard.enabled else "",
        **{f"[nsq] {kind}": text for kind, text in addresses_of(config.nsq).items()},
        **{f"[mqtt] {kind}": text for kind, text in config.mqtt.addresses.items()},
    }
    return {setting: split_address(text, setting) for setting, text in addresses.items() if text not in ("", "auto")}


def _check_ports(ports: _Ports) -> None:
    bound: _Ports = {}
    for setting, (host, port) in ports.items():
        try:
            with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as trial:
                trial.bind((host, 0))
                bound[setting] = trial.getsockname()[0], port
        except OSError as error:
            raise ConfigError(f"{setting}: this machine cannot listen on {host}: {error.strerror or error}") from None
    for (one, (host, port)), (other, (other_host, other_port)) in itertools.permutations(bound.items(), 2):
        if port == other_port != 0 and host in (other_host, "::" if ":" in other_host else "0.0.0.0"):
            raise ConfigError(f"{one} and {other} both use port {port}. Give each a port of its own.")
