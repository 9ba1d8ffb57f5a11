"""The warning that a store is converted in place, without a copy."""

import logging

from dep2p.base.files.formats import StoredFormat

logger: logging.Logger = logging.getLogger("dep2p.storage")


def report_conversion(place: object, stored: StoredFormat, version: int) -> None:
    """Log that the queues at ``place`` go from an earlier ``version`` to the current one."""
    logger.warning(
        "converting the queues in %s from format %d to %d, which needs dep2p %s or later. No message changes",
        place,
        version,
        stored.version,
        stored.oldest_reader,
    )
