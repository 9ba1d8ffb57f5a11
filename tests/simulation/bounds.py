"""The internal bounds and timers that a seed may shrink, so that ten messages meet a bound of a thousand.

A row names a module below dep2p and some of its constants. A name that ends in _S is a timer. The module must read the
constant when it needs it: a default argument or a derived constant keeps the old value, and shows as never reached.
So does a bound that is used only as a size, as in a slice, and never compared.
"""

import contextlib
import pkgutil
import sys
from random import Random

PACING = {
    "daemon.mqtt.cover": ("_PATTERNS_MAX", "_NAMES_MAX"),
    "daemon.mqtt.links": ("_RETRY_UP_S", "_GATHER_S"),
    "daemon.mqtt.window_commit": ("_WINDOW_MAX",),
    "node.delivery.accepting.audience_cache": ("_SIZE_MAX",),
    "node.delivery.absent.backfill": ("_PAGE_BYTES",),
    "node.delivery.lane_choice.client_lanes": ("_JAM_S", "_JAM_ITEMS", "_ITEMS_PER_CLIENT"),
    "node.delivery.forwarding.holder": ("_CURSOR_S",),
    "node.delivery.forwarding.holder_choice": ("_RETURN_S",),
    "node.delivery.forwarding.uploads": ("_UPLOADS_MAX", "_DIRECT_S", "_PATIENCE_S"),
    "node.delivery.mesh.author": ("_IN_FLIGHT_MAX", "_GATHER_S", "_UNCONFIRMED_MAX"),
    "node.delivery.sending.frames": ("_DIRECT_ITEMS",),
    "node.delivery.base.journal": ("_LAZY_S",),
    "node.delivery.receiving.acknowledger": ("ACK_ITEMS", "_DURABLE_ACK_ITEMS", "_RESULTS_S"),
    "node.delivery.receiving.receive_link": ("_WANTED_MAX",),
    "node.delivery.sending.writer": ("_BATCH_ITEMS",),
    "node.delivery.service": ("_HEADS_MAX", "_YIELD_ITEMS", "_IDLE_CHECK_S"),
    "node.delivery.sending.disk_tail": ("PAGE_ITEMS",),
    "protocols.mqtt.routing": ("_CACHED_MAX",),
    "node.pubsub.access": ("_KEPT_MAX",),
    "protocols.capture.differences": ("WHOLE_BYTES_MAX",),
    "protocols.capture.shadows": ("_NEARBY_SEQS",),
    "node.history.capture.reading.durable": ("_SAVE_INTERVAL_S",),
    "node.history.capture.recording.log_loader": ("_PAGE_ITEMS",),
    "node.history.capture.repairing.repair": ("INTERVAL_S",),
    "node.pubsub.joined_topics": ("_MATCHED_MAX",),
    "node.history.retained.exchange": ("_COMPARE_S",),
    "node.history.retained.value_copy": ("PAGE_ITEMS",),
    "node.pubsub.subscription": ("_BATCH_ITEMS_MAX",),
}
"""Batches, pages, caches and intervals. They should decide only how fast messages travel."""
# Why a timer or a bounded memory may decide an outcome at all:
# - Only time tells a reboot from a program, worker or member that has ended, and a stuck reader from a slow one.
# - QoS 0 travels by gossip. Without a short wait, the same client's next QoS 1 would overtake and so drop it.
# - A SUBACK cannot wait for ever for a site that does not answer.
# - One transfer serves all readers of a node, so they must recognise what is repeated for another.
# - Sessions and the log are two files, so each commits the packet id of QoS 2.
# - Sites that are cut off can only guess where a client is, and who does a job for which no author has chosen a worker.
# - Plain publishes have no lane, but set values, reach groups, and enter copies in different orders.
# - A position must fit into one message, a list of members into its header, and counts of losses into a note.
DECIDING = {
    "daemon.mqtt.client_order": ("_IN_GOSSIP_S", "_WAIT_S", "_OVERTAKEN_MAX"),
    "daemon.mqtt.interest_wait": ("_TIMEOUT_S",),
    "daemon.mqtt.full_sessions": ("_STUCK_S",),
    "daemon.mqtt.taken_messages": ("_RECENT_MAX",),
    "daemon.mqtt.links": ("_SILENT_S", "_WITHDRAWN_S"),
    "node.delivery.context": ("_KEY_WAIT_MAX_S",),
    "node.delivery.losses.gaps": ("_TOPICS_MAX",),
    "node.delivery.programs.message_states": ("_REMEMBERED_MAX",),
    "node.delivery.programs.filters": ("_ENDED_MAX",),
    "node.delivery.programs.leftovers": ("_MARGIN_S",),
    "node.delivery.programs.seat_store": ("_RETRY_S",),
    "node.delivery.absent.ended_members": ("_SWEEP_S",),
    "node.delivery.absent.vanished": ("_KEPT_S", "_COUNTED_S", "_REVIEW_S"),
    "node.delivery.readers.seen_subscribers": ("_PAUSE_S",),
    "node.delivery.log.record_entry": ("_SENT_TO_MAX",),
    "node.delivery.sending.dialer": ("_LAST_DIAL_S",),
    "protocols.delivery.seats.late_programs": ("_KEPT_MAX",),
    "protocols.delivery.seats.lifetimes": ("_RESTING_MAX",),
    "node.delivery.programs.ended_scripts": ("_FILTERS_MAX",),
    "node.delivery.readers.late_groups": ("_LAPSED_MAX",),
    "protocols.delivery.presence": ("RESTART_S",),
    "gossipsub.absent_subscribers": ("_PEERS_MAX", "_NAMES_MAX"),
    "protocols.capture.position": ("_GAPS_MAX", "_HOLES_MAX", "_AUTHORS_WITH_HOLES_MAX"),
    "protocols.delivery.sender": ("_SUSPENDED_S",),
    "protocols.mqtt.failover": ("_NEWS_S", "_PLACES_MAX", "_LEFT_NAMES_MAX"),
    "protocols.mqtt.federation": ("_TURN_S",),
    "protocols.mqtt.job_copies": ("_PAST_MAX", "_REFUSED_MAX"),
    "protocols.mqtt.job_ids": ("_TAKEN_MAX", "_TAKEN_LATE_MAX"),
    "protocols.mqtt.site": ("_RELEASED_MAX",),
    "protocols.mqtt.value_door": ("_REMEMBERED_MAX",),
    "protocols.mqtt.waiting_jobs": ("_RETURN_S",),
    "node.history.capture.chain": ("_TOPICS_MAX", "_STORED_MAX"),
    "node.history.capture.reading.bookmarks": ("OVERLAP_S",),
    "node.history.capture.reading.copies": ("_CROSSED_S", "_OTHER_LANE_S"),
    "node.pubsub.logged": ("MARKS_MAX",),
    "node.history.retained.reading": ("_SETTLE_S",),
    "node.history.retained.site_tags": ("_TAGGED_SITES_MAX",),
    "node.pubsub.topic_groups": ("_WITHDRAWAL_S", "_SILENT_DEATH_S", "CONNECTED_READERS_MAX"),
}
"""What a node remembers, and how long it waits before it concludes. They can decide a loss, a repeat or an order."""


def names_in(*tables):
    return [f"{module}:{name}" for table in tables for module, names in table.items() for name in names]


def value_of(name):
    try:
        return pkgutil.resolve_name(f"dep2p.{name}")
    except ImportError, AttributeError:
        raise LookupError(f"dep2p.{name} is gone: rename or delete it in tests/simulation/bounds.py") from None


def shrink_pacing(draft):
    """Batches, pages and caches are tiny, and intervals short."""
    _shrink(draft, PACING)


def shrink_deciding(draft):
    """Nodes remember little, and conclude early."""
    _shrink(draft, DECIDING)


def _shrink(draft, table):
    for name in names_in(table):
        rng = Random(f"{name} {draft.plan.seed}")  # another row changes nothing for this one
        if rng.random() < 0.4:
            value = value_of(name) / rng.choice([3, 10]) if name.endswith("_S") else rng.choice([1, 2, 3, 8])
            draft.change(bounds=(*draft.plan.bounds, (name, min(value, value_of(name)))))


def _watched(name, value, reached):
    """Return a number that notes when it is reached: a timer when it is used, a bound when it meets its own value."""
    kind = float if name.endswith("_S") else int

    def noting(method):
        def call(_self, other):
            if kind is float or (isinstance(other, int) and other >= value):
                reached.add(name)
            return getattr(kind(value), method)(other)

        return call

    methods = ["__lt__", "__le__", "__gt__", "__ge__", "__eq__", "__sub__", "__rsub__", "__rmod__"]
    if kind is float:
        methods += ["__add__", "__radd__", "__mul__", "__rmul__"]
    return type("Watched", (kind,), {each: noting(each) for each in methods} | {"__hash__": kind.__hash__})(value)


def _holders(module_name, constant, value):
    """Return the module of a constant, and those that have imported it."""
    home = sys.modules[f"dep2p.{module_name}"]
    if constant.startswith("_"):
        return [home]
    modules = [module for name, module in list(sys.modules.items()) if name.startswith("dep2p.")]
    return [each for each in modules if vars(each).get(constant) is value]


@contextlib.contextmanager
def shrunk(bounds, reached):
    """Set a plan's bounds for the block, and add the names of those that it reaches to a set."""

    def exchange(name, old, new):
        module_name, constant = name.split(":")
        for module in _holders(module_name, constant, old):
            setattr(module, constant, new)

    with contextlib.ExitStack() as undo:
        for name, value in bounds:
            usual, small = value_of(name), _watched(name, value, reached)
            exchange(name, usual, small)
            undo.callback(exchange, name, small, usual)  # also in the modules that are imported meanwhile
        yield
