"""The D-codes of durable queues and of the stores below them."""

from typing import Final

from dep2p.errors.codes.model import EXIT_FAILED, EXIT_NOT_FOUND, EXIT_REFUSED, ErrorInfo

QUEUE_ROWS: Final = (
    ErrorInfo(
        "D5201",
        "no such queue",
        "The node has no queue of that name. Local queues and the queues of each realm and member have separate "
        "namespaces.",
        "List the queues with `dep2p queue ls` (with --realm and --peer as needed); create one with `dep2p queue "
        "create`. Only one member creates a shared queue; programs on the others call `queues.find`.",
        404,
        EXIT_NOT_FOUND,
    ),
    ErrorInfo(
        "D5202",
        "no such channel",
        "The queue has no channel of that name. A channel is created by its first consumer.",
        "List the channels with `dep2p queue info QUEUE`.",
        404,
        EXIT_NOT_FOUND,
    ),
    ErrorInfo(
        "D5203",
        "no such message",
        "The message or dead letter was replayed, removed or finished, or has expired. "
        "Or it is not deferred, or the queue has no such schedule or durable name.",
        "List the messages with `dep2p queue dlq ls QUEUE CHANNEL` or `dep2p queue peek QUEUE`, "
        "and durable names with `dep2p queue durable ls QUEUE --realm REALM`.",
        404,
        EXIT_NOT_FOUND,
    ),
    ErrorInfo(
        "D5204",
        "the queue already exists",
        "A queue of that name exists with other options, or on another member of the realm. Or one of its partitions "
        "is moving, in which case try again later.",
        "Use it as it is, with the options that `dep2p queue info` shows, or choose another name. "
        "`dep2p queue retain`, `message-size` and `expand` change a queue without deleting it.",
        409,
        EXIT_REFUSED,
    ),
    ErrorInfo(
        "D5205",
        "the queue is full",
        "The queue has reached its limit of messages, bytes or rate, or its node has too many pending writes. "
        "Nothing was published.",
        "Publish again later; let consumers clear the backlog, or make room with `dep2p queue empty`.",
        429,
        EXIT_REFUSED,
    ),
    ErrorInfo(
        "D5206",
        "the message is not held by this consumer",
        "A result came too late, twice, or for another consumer's message: the message timed out, and may have been "
        "delivered to another consumer.",
        "Make the handler idempotent, and touch messages that take a long time. For more than the queue allows, run "
        "`dep2p queue limit QUEUE --msg-timeout-max TIME`.",
        409,
        EXIT_FAILED,
    ),
    ErrorInfo(
        "D5207",
        "not allowed on this queue",
        "The queue's owner lets only some peers publish to it, consume from it or administer it.",
        "Ask its owner. `dep2p queue info QUEUE` shows who has access.",
        403,
        EXIT_REFUSED,
    ),
    ErrorInfo(
        "D5208",
        "the consumer has ended",
        "The queue or channel was deleted, the connection is permanently lost, or the consumer was closed.",
        "Start a new consumer. Unfinished messages are redelivered.",
        409,
        EXIT_FAILED,
    ),
    ErrorInfo(
        "D5209",
        "the consumer has lost the partition",
        "A result in an exclusive channel came after its consumer had handed the partition over, or after its lease "
        "had expired: another consumer has the message or will get it.",
        "Stop working on it: the result is ignored. Let the message's scope cancel its handler; raise the queue's "
        "lease_s if consumers pause for longer.",
        409,
        EXIT_FAILED,
    ),
    ErrorInfo(
        "D5210",
        "the queue's partitions are on several nodes",
        "This operation works on one partition at a time, on its node, where the partition is a queue of its own.",
        "List the nodes and names with `dep2p queue route QUEUE`, then run `dep2p queue … NAME --peer NODE`.",
        409,
        EXIT_REFUSED,
    ),
    ErrorInfo(
        "D5211",
        "the key belongs to another partition",
        "The key or its partition has moved, or a message was sent directly to a partition of a distributed "
        "queue. Nothing was published.",
        "Publish to the queue by its name at its controller, which looks up the current route.",
        409,
        EXIT_REFUSED,
    ),
    ErrorInfo(
        "D5212",
        "only some of the messages were published",
        "Messages with different order keys were published together to a distributed queue, and one node refused its "
        "messages or is offline. The others are durable.",
        "Publish the missing messages again (`error.taken` has the ids of the stored ones).",
        503,
        EXIT_FAILED,
    ),
    ErrorInfo(
        "D5213",
        "another node is the broker of these queues now",
        "Several nodes share one store ([queues] standby), and another one is the broker now. Nothing was done.",
        "Use the node that the message names (`--peer`); if it names none, wait until a node has taken over.",
        421,
        EXIT_FAILED,
    ),
    ErrorInfo(
        "D5214",
        "a job has no result",
        "A job of a batch became a dead letter, was dropped, or was finished without a value. The other jobs have run.",
        "Read the job's error, fix its cause, and submit that job in a new batch.",
        502,
        EXIT_FAILED,
    ),
    ErrorInfo(
        "D5230",
        "a consumer stalled",
        "A message timed out before the consumer read it: its program was stopped or blocked, or it prefetches more "
        "than it can handle within the timeout. Its unread messages went to other consumers.",
        "Reconnect; the client and the command line do so automatically. If this recurs, lower max_in_flight, or "
        "raise the queue's msg_timeout_s.",
        408,
        EXIT_FAILED,
    ),
    ErrorInfo(
        "D5301",
        "a store cannot read or write",
        "The file or server that stores queues and outboxes is failing, missing or not the expected one. "
        "A failing store loses no acknowledged message.",
        "Read the cause, and check the disk, the server and the setting [queues] store; then try again.",
        500,
        EXIT_FAILED,
    ),
    ErrorInfo(
        "D5302",
        "a store is full",
        "The disk or the server that stores the messages is full. Nothing was published; stored messages are "
        "delivered and finished as before.",
        "Free some space, consume or empty the queues, or run `dep2p queue batch rm`; then publish again.",
        507,
        EXIT_REFUSED,
    ),
    ErrorInfo(
        "D5303",
        "a store is in use",
        "Another process has the files of this store open.",
        "Stop the other daemon, or give this one a data directory of its own.",
        409,
        EXIT_REFUSED,
    ),
    ErrorInfo(
        "D5304",
        "the outcome of a write is unknown",
        "The store became unreachable during a write and did not recover in time. The node keeps the message, and "
        "writes it if it is missing when the store is back.",
        "Start the store's server. Publish again only if a duplicate is harmless.",
        503,
        EXIT_FAILED,
    ),
    ErrorInfo(
        "D5320",
        "a store has lost commits",
        "The server lacks commits that this node has acknowledged: a lagging replica was promoted, or a backup was "
        "restored or the server was flushed while the node was running. The node writes nothing to it.",
        "Bring back a server that has them, or restart the node to continue without them. Set [queues] replicas.",
        503,
        EXIT_FAILED,
    ),
)
