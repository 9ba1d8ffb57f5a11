"""The outcome of one job of a batch, as a program gets it."""

from dep2p.base.encoding.bodies import decoder_of
from dep2p.calls.queues.job_values import decode_value
from dep2p.errors import InvalidBodyError, JobError
from dep2p.errors.outside_text import one_line
from dep2p.protocols.queues.operations.batches import EndedJob

_ENDS = {"no_result": "has no result", "dead": "has failed", "dropped": "was dropped"}


class _ResultTypeError(JobError, InvalidBodyError):
    """A job's result does not match its batch's ``result_type``."""


class JobOutcome[BodyT = bytes]:
    """A job that has ended: with its result, or with the error that says why it has none."""

    __slots__ = ("_batch", "_job", "_mismatch", "_result")

    def __init__(self, batch: str, job: EndedJob, result_type: object) -> None:
        self._batch = batch
        self._job = job
        self._mismatch: InvalidBodyError | None = None
        if job.status == "finished":
            try:
                self._result: BodyT = decode_value(decoder_of(result_type), job.form, job.value)
            except InvalidBodyError as error:
                self._mismatch = error

    def __repr__(self) -> str:
        return f"<job {self.index} of {self._batch!r}: {self._job.status}>"

    @property
    def index(self) -> int:
        """The job's place among the bodies of its batch, counting from 0."""
        return self._job.index

    def exception(self) -> JobError | None:
        """Return why the job has no result of the batch's ``result_type``; None if it has one."""
        job = self._job
        if self._mismatch is not None:
            reason = self._mismatch.detail
            text = (
                f"job {job.index} of the batch {self._batch!r} has a result of another type: {one_line(reason)}. The "
                "batch is kept: repeat the call with that name and another result_type"
            )
            error = _ResultTypeError(text, job.index, "wrong_type", reason)
            error.app_code = self._mismatch.app_code
            return error
        if job.status == "finished":
            return None
        text = f"job {job.index} of the batch {self._batch!r} {_ENDS[job.status]}: {one_line(job.error)}"
        return JobError(text, job.index, job.status, job.error)

    def result(self) -> BodyT:
        """Return the result as the batch's ``result_type``. Raises JobError, which may be an InvalidBodyError."""
        if (error := self.exception()) is not None:
            raise error
        return self._result
