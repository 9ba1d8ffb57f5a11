"""The D-codes of reliable delivery."""

from typing import Final

from dep2p.errors.codes.model import EXIT_FAILED, EXIT_REFUSED, ErrorInfo

DELIVERY_ROWS: Final = (
    ErrorInfo(
        "D5401",
        "a reliable message was not handled",
        "The receiver rejected it or did not answer any attempt, or it was dropped on request. The cause says which.",
        "Read the cause: a handler refused or failed, or the receiver is stuck. Resend with `dep2p outbox replay`.",
        502,
        EXIT_FAILED,
    ),
    ErrorInfo(
        "D5402",
        "a reliable message has expired",
        "It was not acknowledged within its time to live; the receiver or its program was offline or too slow.",
        "If it may still run, find it with `dep2p outbox ls --failed`, and resend it with `dep2p outbox replay ID`. "
        "For more time, use --ttl or delivery_age_max_s in [limits].",
        504,
        EXIT_FAILED,
    ),
    ErrorInfo(
        "D5403",
        "the outbox is full",
        "Too many reliable messages are unacknowledged, so this one was not accepted.",
        "List them with `dep2p outbox ls`. Wait, drop some, or raise delivery_queue_items_max in [limits].",
        429,
        EXIT_REFUSED,
    ),
    ErrorInfo(
        "D5404",
        "the outcome of a reliable message is unknown",
        "The daemon has restarted since it accepted the message, or has discarded its record for newer ones.",
        "If neither `dep2p outbox ls` nor `dep2p outbox ls --failed` lists it, it was acknowledged.",
        404,
        EXIT_FAILED,
    ),
)
