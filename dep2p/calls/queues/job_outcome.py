"""The outcome of one job of a batch, as a program gets it."""

from dep2p.base.encoding.bodies import decoder_of
from dep2p.calls.queues.job_values import decode_value
from dep2p.errors import JobError
from dep2p.errors.outside_text import one_line
from dep2p.protocols.queues.operations.batches import EndedJob

_ENDS = {"no_result": "has no result", "dead": "has failed", "dropped": "was dropped"}


class JobOutcome[BodyT = bytes]:
    """A job that has ended: with its result, or with the error that says why it has none."""

    __slots__ = ("_batch", "_job", "_result_type")

    def __init__(self, batch: str, job: EndedJob, result_type: object) -> None:
        self._batch = batch
        self._job = job
        self._result_type = result_type

    def __repr__(self) -> str:
        return f"<job {self.index} of {self._batch!r}: {self._job.status}>"

    @property
    def index(self) -> int:
        """The job's place among the bodies of its batch, counting from 0."""
        return self._job.index

    def exception(self) -> JobError | None:
        """Return why the job has no result; None if it has one."""
        job = self._job
        if job.status == "finished":
            return None
        text = f"job {job.index} of the batch {self._batch!r} {_ENDS[job.status]}: {one_line(job.error)}"
        return JobError(text, job.index, job.status, job.error)

    def result(self) -> BodyT:
        """Return the result as the batch's ``result_type``. Raises JobError, and InvalidBodyError for another type."""
        if (error := self.exception()) is not None:
            raise error
        result: BodyT = decode_value(decoder_of(self._result_type), self._job.form, self._job.value)
        return result
