"""Finds the names of the counters in the source. A part of a name that is made at run time becomes ``*``."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
PREFIXES = {
    "dep2p/testing/": None,  # no part of a daemon
    "dep2p/host/yamux/": "host_mux_",
    "dep2p/host/noise/": "host_mux_",
    "dep2p/host/": "host_",
    "dep2p/node/realm/": "realm_",
    "protocols/realm/": "realm_",
    "dep2p/node/messaging/": "messaging_",
    "dep2p/node/realm/links/": "messaging_",  # links count under the name of each part that uses them
    "protocols/messaging/": "messaging_",
    "dep2p/node/pubsub/": "pubsub_",
    "gossipsub/": "pubsub_router_",
    "dep2p/node/delivery/": "delivery_",
    "dep2p/node/sessions/": "sessions_",
    "protocols/sessions/": "sessions_",
    "dep2p/node/history/capture/": "captures_",
    "dep2p/node/history/retained/": "retained_",
    "dep2p/node/pubsub/gathers.py": "gathers_",
    "dep2p/node/pubsub/topic_groups.py": "topic_groups_",
    "dep2p/node/wiring/network_reports.py": "network_reports_",
    "dep2p/node/pubsub/missed_messages.py": "missed_messages_",
    "dep2p/node/pubsub/subscriber_dials.py": "topic_readers_",
    "dep2p/node/wiring/queue_names.py": "queue_names_",
    "dep2p/node/messaging/member_services.py": "services_",
    "dep2p/client/": "flow_",
    "dep2p/calls/queues/": "flow_",
    "dep2p/calls/app_outbox/": "flow_",
    "protocols/queues/clients/": "flow_",
    "protocols/queues/": "queue_",
    "dep2p/node/queues/broker/operations/": "queue_",
    "dep2p/node/queues/broker/dead_letters.py": "queue_",
    "dep2p/node/queues/broker/exclusive_consumer.py": "queue_",
    "dep2p/node/queues/": "queues_",
    "dep2p/node/wiring/queue_store.py": "queues_",
    "dep2p/storage/": "store_",
    "dep2p/node/tracing/clock_sync.py": "clocks_",
    "dep2p/node/tracing/realm_traces.py": "traces_",
    "dep2p/node/tracing/": "trace_",
    "dep2p/node/wiring/tracer.py": "trace_",
    "dep2p/daemon/nsq/": "nsq_",
    "dep2p/daemon/mqtt/": "mqtt_",
    "protocols/mqtt/": "mqtt_",
    "dep2p/daemon/": "control_",
}
"""What the daemon puts before the names that a file counts; the longest match holds."""

_COUNTER = re.compile(r"(^|[._])(counts|counters|counters_by_name|counts_for\(.*\))$")
_COUNTING_CALLS = {"count": 0, "_count": 0, "lose": 0, "_on_event": 0, "reset_state": 1}
"""Methods that count for other files, and the position of the name among their arguments."""
_QUOTA_CALLS = re.compile(r"(ledger\.(refuse|acquire)|load(_of\(.*\))?\.refused|\._overloaded)$")
_METHODS = {*_COUNTING_CALLS, "add", "refuse", "refused", "acquire", "_overloaded"}
_MAY_COUNT = re.compile(
    r"count(s|ers|ers_by_name|s_for\(.*\))(\[|\.add)|count\(|def counters|ledger\.(refuse|acquire)|\.refused\("
    r"|\.lose\(|_on_event\(|reset_state\("
)


def counters_in_source() -> dict[str, str]:
    """Return the file of each counter."""
    found = {}
    for path in sorted(path for top in ("dep2p", "protocols", "gossipsub") for path in (ROOT / top).rglob("*.py")):
        file, text = path.relative_to(ROOT).as_posix(), path.read_text()
        prefix = PREFIXES.get(max(filter(file.startswith, PREFIXES), key=len, default=""), "")
        if prefix is not None and _MAY_COUNT.search(text):
            prefix = "host_upgrade_" if file.endswith("_upgrade.py") else prefix
            found |= dict.fromkeys(counters_in(text, prefix), file)
    return found


def counters_in(source: str, prefix: str) -> Iterator[str]:
    """Yield the names that a module counts."""
    module = _Module(source)
    for start, key in module.keys(prefix):
        for name in module.values(key):
            if re.search("[a-z]", name):
                yield start + name.replace(": ", "_").replace(" ", "_")


class _Module:
    def __init__(self, source: str) -> None:
        self.nodes = list(ast.walk(ast.parse(source)))
        self.calls = [each for each in self.nodes if isinstance(each, ast.Call) and hasattr(each.func, "attr")]
        self.functions = [each for each in self.nodes if isinstance(each, (ast.FunctionDef, ast.AsyncFunctionDef))]

    def keys(self, prefix: str) -> Iterator[tuple[str, ast.expr]]:
        """Yield each expression that names a counter, with its prefix."""
        for node in self.nodes:
            is_count = isinstance(node, ast.AugAssign) and isinstance(node.target, ast.Subscript)
            if is_count and _COUNTER.search(ast.unparse(node.target.value)):
                yield prefix, node.target.slice
        has_own_count = any(each.name == "_count" for each in self.functions)  # then `values` follows its calls
        for call in (each for each in self.calls if each.args and each.func.attr in _METHODS):
            method, owner = call.func.attr, ast.unparse(call.func.value)
            if _QUOTA_CALLS.search(f"{owner}.{method}"):
                yield "quota_refused_", call.args[1 if "ledger" in owner else 0]
            elif method == "add" and _COUNTER.search(owner):
                yield prefix, call.args[0]
            elif method in _COUNTING_CALLS and not (method == "_count" and has_own_count):
                yield from ((prefix, each) for each in call.args[_COUNTING_CALLS[method] :][:1])
        for node in (node for each in self.functions if each.name == "counters" for node in ast.walk(each)):
            if isinstance(node, ast.Dict):
                yield from ((prefix, key) for key in node.keys if key is not None)
            elif isinstance(node, ast.Subscript) and isinstance(node.ctx, ast.Store):
                yield prefix, node.slice

    def values(self, node: ast.expr, depth: int = 0) -> list[str]:
        """Return the texts that an expression can be."""
        if isinstance(node, ast.Constant):
            return [node.value] if isinstance(node.value, str) and node.value else []
        if isinstance(node, ast.IfExp):
            return self.values(node.body, depth) + self.values(node.orelse, depth)
        if isinstance(node, ast.JoinedStr):
            names = [""]
            for part in node.values:
                inner = self.values(part.value if isinstance(part, ast.FormattedValue) else part, depth) or ["*"]
                names = [start + end for start in names for end in inner]
            return names
        if isinstance(node, ast.Name) and depth < 2:
            return [name for each in self.bound_to(node) for name in self.values(each, depth + 1) or ["*"]]
        return []

    def bound_to(self, name: ast.Name) -> Iterator[ast.expr]:
        """Yield what a variable is assigned, or what this module passes for a parameter."""
        for function in (each for each in self.functions if each.lineno <= name.lineno <= each.end_lineno):
            for node in ast.walk(function):
                if isinstance(node, ast.Assign) and getattr(node.targets[0], "id", "") == name.id:
                    yield node.value
            parameters = [each.arg for each in function.args.args if each.arg != "self"]
            if name.id in parameters:
                for call in (each for each in self.calls if each.func.attr == function.name):
                    yield from call.args[parameters.index(name.id) :][:1]
