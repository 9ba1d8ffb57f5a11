"""Turns a request to submit jobs into the messages of a publish."""

from dep2p.base.encoding.json_values import decode_headers
from dep2p.protocols.queues.attributes import decode_attributes, encode_options, with_jobs
from dep2p.protocols.queues.jobs import JobsHeader, call_digest, digest_of
from dep2p.protocols.queues.operations.batches import SubmitJobs
from dep2p.protocols.queues.wire.frames import WireMessage


def messages_of(request: SubmitJobs) -> list[WireMessage]:
    """Return the messages. Raises ``ValueError`` and HeadersTooLargeError."""
    bodies = request.bodies
    if request.total is not None and not request.digest:
        raise ValueError("a batch that comes in parts needs the same total and digest with each")
    total = len(bodies) if request.total is None else request.total
    if request.first + len(bodies) > total:
        raise ValueError(f"{len(bodies)} jobs from the index {request.first} on do not fit a total of {total}")
    digest = request.digest or call_digest(digest_of(bodies), request.key, request.tags, request.headers)
    jobs = JobsHeader(request.submitter, request.batch, digest, request.channel, total, request.first, len(bodies))
    options = encode_options(
        key=request.key,
        tags=request.tags,
        priority=request.priority,
        delay_s=request.delay_s,
        headers=decode_headers(request.headers),
    )
    attributes = with_jobs(decode_attributes(options), jobs)
    return [WireMessage(attributes, body) for body in bodies]
