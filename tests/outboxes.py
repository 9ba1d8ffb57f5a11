"""Lets the nodes of a fixture send reliably, whether or not a test gives them a data directory."""

from dep2p import QueueSettings


def with_outbox(options):
    """Return the options of a node, with an outbox and queues in memory if they have no data directory."""
    if options.get("data_dir"):
        return options
    queues = {} if options.get("host") else {"queues": QueueSettings(store="memory")}  # a test's host implies that
    return {"outbox": "memory", **queues, **options}
