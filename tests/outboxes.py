"""Lets the nodes of a fixture send reliably, whether or not a test gives them a data directory."""


def with_outbox(options):
    """Return the options of a node, with an outbox in memory if they have no data directory."""
    return options if options.get("data_dir") else {"outbox": "memory", **options}
