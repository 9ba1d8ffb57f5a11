"""The text of a check of the network, for 80 columns."""

import textwrap
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Final

lazy from msgspec.structs import replace

from dep2p.cli.framework.ids_in_text import name_or_end, with_names
from dep2p.cli.framework.names import member_label
from dep2p.cli.framework.render import address, byte_count, duration, short_peer, table
from dep2p.errors.outside_text import one_line, printable
lazy from dep2p.protocols.netcheck.report import (
    ClockReading,
    MemberPath,
    MemberWords,
    NetworkAdvice,
    NetworkReport,
    NetworkSummary,
    RealmPaths,
    RelayServing,
)

_WIDTH: Final = 80
_INDENT: Final = " " * 10
_LINKS_SHOWN: Final = 4
_NAT_WORDS: Final = {"none": "none", "endpoint-independent": "cone", "endpoint-dependent": "symmetric"}
_NAT_KINDS: Final = {
    "none": "no NAT",
    "endpoint-independent": "cone NAT",
    "endpoint-dependent": "symmetric NAT",
    "unknown": "NAT unknown",
}
_REACHED: Final = {
    "public": "public: outside nodes can reach this one",
    "private": "private: outside nodes cannot reach this one",
    "unknown": "unknown: no outside member has tested it",
}
_UDP: Final = {"passes": "passes", "blocked": "blocked", "unknown": "not known: no member with QUIC to test against"}


def network_lines(network: "NetworkSummary", now_s: float) -> list[str]:
    """Return the lines of `dep2p status` about the network; ``now_s`` in Unix seconds."""
    tested = "" if network.tested_at_s is None else f", tested {_ago(now_s - network.tested_at_s)}"
    kinds = ", ".join(
        f"{printable(each.transport)} {printable(each.reachability)}, {nat_kind(each.nat)}"
        for each in network.transports
    )
    reached = _REACHED.get(network.reachability, printable(network.reachability)).partition(":")[0]
    lines = [f"Reach     {reached}{tested}{f' ({kinds})' if kinds else ''}"]
    lines += [f"Verified  {printable(address(addr))}" for addr in network.verified]
    if not network.verified:
        lines += [f"Seen at   {printable(address(addr))}" for addr in network.observed]
    lines += mapped_lines(network)
    lines += _relays(network)
    punches = network.hole_punches
    if punches.tried:
        lines.append(f"Punched   {punches.succeeded} direct paths found in {punches.tried} attempts")
    return lines


def _ago(seconds: float) -> str:
    return "just now" if seconds < 1 else f"{duration(int(seconds))} ago"


def nat_kind(nat: str) -> str:
    """A kind of NAT, by the name that most people know."""
    return _NAT_KINDS.get(nat, printable(nat))


def mapped_lines(network: "NetworkSummary") -> list[str]:
    """A line for each port that the router forwards, or that it was asked for in vain."""
    mapping = network.port_mapping
    by = f", {printable(mapping.protocol)}" if mapping.protocol else ""
    lines: list[str] = []
    for each in mapping.ports:
        port = f"Mapped    {printable(each.transport)} port {each.port}"
        if each.addr:
            further = "" if each.public else ", which is behind another router"
            lines.append(f"{port} at {printable(address(each.addr))}{by}{further}")
        else:
            lines.append(f"{port} is not forwarded: {one_line(each.error or mapping.state)}")
    return lines


def relay_lines(network: "NetworkSummary") -> list[str]:
    """The relays of this node, and what it does as one."""
    lines = _relays(network)
    if network.serving is not None and network.serving.serves:
        lines.append(f"Relay     {_serving(network.serving)}")
    elif network.relay == "off":
        lines.append("Relay     disabled in the configuration")
    return lines


def _relays(network: "NetworkSummary") -> list[str]:
    return [
        f"Relay     {member_label(each.peer)} is reserved, "
        f"{'' if each.rtt_ms is None else f'{duration(each.rtt_ms / 1000)} away, '}valid until "
        f"{datetime.fromtimestamp(each.until_s, UTC).strftime('%H:%M')} UTC"
        for each in network.relays
    ]


def _serving(serving: "RelayServing") -> str:
    whom = "all peers" if serving.audience == "all" else "members"
    parts = [
        _count(serving.reservations, "reservation"),
        _count(serving.circuits, "circuit"),
        f"{byte_count(serving.carried_bytes)} carried",
        *([f"{serving.refused} refused"] if serving.refused else []),
    ]
    return f"this node serves {whom}: {', '.join(parts)}"


def _count(number: int, what: str) -> str:
    return f"{number} {what}{'' if number == 1 else 's'}"


def report_text(report: "NetworkReport", now_s: float) -> str:
    """Return the whole report. ``now_s``: Unix seconds."""
    parts = ["\n".join(part for line in _this_node(report, now_s) for part in _folded(line))]
    parts += ["\n".join(_realm(realm)) for realm in report.realms]
    parts.append("\n".join(["Advice", *_advice(named_advice(report))]))
    return "\n\n".join(parts)


def _this_node(report: "NetworkReport", now_s: float) -> list[str]:
    network = report.network
    lines = [f"Node      {short_peer(report.peer_id)}"]
    tested = "" if network.tested_at_s is None else f" ({_ago(now_s - network.tested_at_s)})"
    lines.append(f"Reach     {_REACHED.get(network.reachability, printable(network.reachability))}{tested}")
    lines += [
        f"NAT       {printable(each.transport):5} {nat_kind(each.nat)}; reach {printable(each.reachability)}"
        for each in network.transports
    ]
    verified = list(network.verified)
    lines += [f"Address   {printable(address(addr))}  verified" for addr in verified]
    lines += [
        f"Address   {printable(address(addr))}  as others see it" for addr in network.observed if addr not in verified
    ]
    state = one_line(network.port_mapping.state)
    lines += mapped_lines(network) or [f"Mapped    no port{f': {state}' if state else ''}"]
    lines += relay_lines(network) or ["Relay     none is reserved, and this node does not relay"]
    punches = network.hole_punches
    lines.append(f"Punched   {punches.succeeded} direct paths found in {punches.tried} attempts")
    lines.append(f"IPv6      {'yes' if report.ipv6 else 'no public address'}")
    lines.append(f"UDP       {_UDP.get(report.udp, printable(report.udp))}")
    lines.append(f"Clock     {_clock(report.clock)}")
    return lines


def _clock(clock: "ClockReading") -> str:
    if clock.ahead_ms is None:
        return "no member's clock was read"
    side = "ahead of" if clock.ahead_ms >= 0 else "behind"
    than = f"the median of {clock.members} members" if clock.members > 1 else "the one member that was asked"
    return (
        f"{duration(abs(clock.ahead_ms) / 1000)} {side} {than}, give or take {duration((clock.error_ms or 0) / 1000)}"
    )


def _realm(realm: "RealmPaths") -> list[str]:
    lines = [f"Realm {printable(realm.realm)}: {_count(len(realm.members) + realm.left_out, 'other member')}"]
    if realm.left_out:
        lines[0] += f", of whom {len(realm.members)} were asked"
    if not realm.members:
        return [*lines, *(line for problem in realm.problems for line in _wrapped(one_line(problem), "  ", "  "))]
    rows = [
        [
            member_label(member.peer),
            path_text(member.path, member.relay),
            printable(member.transport) or "-",
            "-" if member.rtt_ms is None else duration(member.rtt_ms / 1000),
            "-" if member.mtu_bytes is None else str(member.mtu_bytes),
            {"pass": "pass", "lost": "LOST"}.get(member.large, "-"),
            "-" if member.clock_ahead_ms is None else _signed(member.clock_ahead_ms),
        ]
        for member in realm.members
    ]
    lines.append(table(["MEMBER", "PATH", "OVER", "RTT", "MTU", "LARGE", "CLOCK"], rows, right=(4,)))
    lines += ["", "What each member reports about itself:"]
    rows = [[member_label(each.peer), *_words(each)] for each in realm.members]
    lines.append(table(["MEMBER", "REACH", "NAT", "RELAYS", "CONNECTED TO"], rows))
    return lines


def path_text(path: str, relay: str | None) -> str:
    """Return how a member is reached."""
    if path == "none":
        return "not reached"
    return path if relay is None else f"relayed via {name_or_end(relay)}"


def _signed(ahead_ms: float) -> str:
    return f"{'+' if ahead_ms >= 0 else '-'}{duration(abs(ahead_ms) / 1000)}"


def _words(member: "MemberPath") -> list[str]:
    words = member.words
    if words is None:
        return ["-", "-", "-", "-"]
    kinds = dict.fromkeys(_NAT_WORDS.get(each.nat, printable(each.nat)) for each in words.transports)
    return [
        printable(words.reachability),
        "/".join(kinds) or "-",
        "yes" if words.serves_as_relay else "no",
        _links(words),
    ]


def _links(words: "MemberWords") -> str:
    shown = [f"{name_or_end(each.peer)}{' (relayed)' if each.relay is not None else ''}" for each in words.links]
    more = len(shown) - _LINKS_SHOWN
    if more > 0:
        shown = [*shown[:_LINKS_SHOWN], f"{more} more"]
    return printable(", ".join(shown)) or "none"


def named_advice(report: "NetworkReport") -> "list[NetworkAdvice]":
    """Return the report's advice with members' names in place of their ids."""
    peers = [member.peer for realm in report.realms for member in realm.members]
    return [
        replace(each, text=with_names(each.text, peers), todo=with_names(each.todo, peers)) for each in report.advice
    ]


def _advice(advice: "Sequence[NetworkAdvice]") -> list[str]:
    lines: list[str] = []
    for each in advice:
        lines += _wrapped(one_line(each.text), f"  {'!' if each.level == 'warn' else '-'} ", "    ")
        if each.todo:
            lines += _wrapped(one_line(each.todo), "    → ", "      ")
    return lines or ["  - nothing to do"]


def _folded(line: str) -> list[str]:
    """Wrap a line of the section about this node if it is too long."""
    return [line] if len(line) <= _WIDTH else _wrapped(line, "", _INDENT)


def _wrapped(text: str, first: str, then: str) -> list[str]:
    return textwrap.wrap(
        text, _WIDTH, initial_indent=first, subsequent_indent=then, break_long_words=False, break_on_hyphens=False
    )
