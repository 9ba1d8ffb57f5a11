"""The import paths of earlier releases whose modules have moved. Pickles and tracebacks of those releases name them."""

import sys
from functools import partial
from importlib import import_module
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType
from typing import Final

from dep2p.base.aliases import warn

_CAPTURE_PARTS: Final = {
    "channels": ("channel_heir", "channel_reports", "channel_shadows"),
    "index": ("index_file", "latest_seqnos", "log_copy"),
    "positions": ("crash_loops", "durable_lags", "durable_names", "saved_positions"),
    "reading": ("durable", "read_ahead", "reader", "runs", "skipped_ranges", "subscription", "verified"),
    "recording": ("damage", "history", "history_start", "recorder", "upkeep"),
    "repairing": ("channel_order", "missed_by_retention", "repair"),
}
"""The modules that were directly in the package of captures, by the package that has them now."""

MOVED: Final = {
    "dep2p.arguments": "dep2p.base.arguments",
    "dep2p.backup": "dep2p.daemon.backup",
    "dep2p.base.files.operating_system": "dep2p.deprecated.operating_system",
    "dep2p.bounded_files": "dep2p.base.files.bounded_files",
    "dep2p.capture": "dep2p.history.capture",
    "dep2p.checksums": "dep2p.base.files.checksums",
    "dep2p.concurrency": "dep2p.base.concurrency",
    "dep2p.control_api": "dep2p.api.control",
    "dep2p.deprecated.hooks": "dep2p.base.aliases.hooks",
    "dep2p.deprecated.settings": "dep2p.base.aliases.settings",
    "dep2p.deprecated.tables": "dep2p.base.aliases.tables",
    "dep2p.distributions": "dep2p.base.loading.distributions",
    "dep2p.encoding": "dep2p.base.encoding",
    "dep2p.error_codes": "dep2p.errors.codes",
    "dep2p.formats": "dep2p.base.files.formats",
    "dep2p.lazy_names": "dep2p.base.loading.lazy_names",
    "dep2p.limits": "dep2p.base.limits",
    "dep2p.links": "dep2p.realm.links",
    "dep2p.loggers": "dep2p.base.loading.loggers",
    "dep2p.member_names": "dep2p.base.text.member_names",
    "dep2p.operating_system": "dep2p.deprecated.operating_system",
    "dep2p.outside_text": "dep2p.errors.outside_text",
    "dep2p.private_file": "dep2p.base.files.private_file",
    "dep2p.public_keys": "dep2p.base.public_keys",
    "dep2p.pubsub.capture": "dep2p.history.capture",
    "dep2p.pubsub.retained": "dep2p.history.retained",
    "dep2p.quantities": "dep2p.base.text.quantities",
    "dep2p.queue_clients": "dep2p.api.queues",
    "dep2p.rights": "dep2p.realm.rights",
    "dep2p.secret_text": "dep2p.base.text.secret_text",
    "dep2p.services": "dep2p.messaging",
    "dep2p.services.gathers": "dep2p.pubsub.gathers",
    "dep2p.services.missed_messages": "dep2p.pubsub.missed_messages",
    "dep2p.services.network_reports": "dep2p.node.network_reports",
    "dep2p.services.service": "dep2p.messaging.member_services",
    "dep2p.services.topic_groups": "dep2p.pubsub.topic_groups",
    "dep2p.services.topic_readers": "dep2p.pubsub.topic_readers",
    "dep2p.sql": "dep2p.api.sql",
    "dep2p.standard_streams": "dep2p.base.files.standard_streams",
    "dep2p.stored_json": "dep2p.base.files.stored_json",
    "dep2p.token_bucket": "dep2p.base.token_bucket",
    "dep2p.trace_collector": "dep2p.api.trace_collector",
} | {
    f"{old}.{module}": f"dep2p.history.capture.{part}.{module}"
    for old in ("dep2p.capture", "dep2p.pubsub.capture")
    for part, modules in _CAPTURE_PARTS.items()
    for module in modules
}
"""The old path of a module or package, and its new one."""


class _OldPath(Loader):
    def __init__(self, successor: str) -> None:
        self._successor = successor

    def exec_module(self, module: ModuleType) -> None:
        warn(f"the module {module.__name__}", "the names of dep2p and dep2p.client")
        successor = import_module(self._successor)
        if hasattr(successor, "__path__"):
            # With its successor's path, the package would load a second copy of each of its modules.
            vars(module)["__getattr__"] = partial(getattr, successor)
        else:
            sys.modules[module.__name__] = successor


def moved_module(name: str) -> ModuleSpec | None:
    """Return a specification that imports the successor of a moved module, or None for any other name."""
    old = max((each for each in MOVED if f"{name}.".startswith(f"{each}.")), key=len, default=None)
    found = None if old is None else find_spec(MOVED[old] + name.removeprefix(old))
    if found is None:
        return None
    return ModuleSpec(name, _OldPath(found.name), is_package=found.submodule_search_locations is not None)
