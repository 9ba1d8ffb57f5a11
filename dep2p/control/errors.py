"""Errors of the control API, and the table between D-codes and the library's own exceptions."""

from collections.abc import Mapping
from typing import Final

from dep2p.base.shapes import is_list
from dep2p.errors import (
    AccessDeniedError,
    AlreadyRespondedError,
    ChannelNotFoundError,
    CollectorTakenError,
    ConfigError,
    DeliveryExpiredError,
    DeliveryFailedError,
    DeliveryQueueFullError,
    DeliveryUnknownError,
    Dep2pError,
    FileTransferError,
    GovernanceError,
    HandlerError,
    HeadersTooLargeError,
    IdentityError,
    InvalidBodyError,
    JobError,
    ListenError,
    LockLostError,
    MessageTooLargeError,
    NoHandlerError,
    NoPeersSubscribedError,
    NotCapturedError,
    NotInFlightError,
    NotInRealmError,
    NotMemberError,
    NotOwnerError,
    OverloadedError,
    PartitionMovedError,
    PeerNotFoundError,
    ProtocolError,
    ProtocolNotSupportedError,
    PublishRefusedError,
    QueueAccessError,
    QueueConsumerClosedError,
    QueueExistsError,
    QueueFullError,
    QueueIsDistributedError,
    QueueMessageNotFoundError,
    QueueNotFoundError,
    QueuePartlyPublishedError,
    RateLimitedError,
    RealmFileError,
    RealmSecretError,
    RemoteError,
    RequestTimeoutError,
    SealedContentError,
    ServiceNotFoundError,
    ServiceUnavailableError,
    SessionClosedError,
    SessionFailedError,
    SessionFullError,
    SessionGapError,
    SessionNotFoundError,
    SessionResetError,
    SessionTokenError,
    StoreBehindError,
    StoreError,
    StoreFullError,
    StoreLockedError,
    StoreUnknownError,
    StreamClosedError,
    SubscriptionTakenError,
    TooManyTopicsError,
    TopicNotFoundError,
    TraceError,
    TraceRunningError,
    handler_error,
)
from dep2p.errors.closed_connection import connection_lost, is_connection_lost
from dep2p.errors.codes import ERRORS, find
from dep2p.errors.own_removal import is_own_removal, not_member, own_removal
from dep2p.errors.refused_argument import is_refused_argument, refused_argument


class ControlError(Dep2pError):
    """The daemon refused a call, or gave an answer that the client does not understand.

    Only problems without an exception of their own in :mod:`dep2p.errors` have this class. One that refuses an
    argument (D1005, D4004, D5012) is also a ``ValueError``, and D4004 also a PeerNotFoundError, as in a `Node`.
    """

    def __init__(self, problem: Mapping[str, object]) -> None:
        self.problem = problem
        """The complete RFC 9457 problem object."""
        self.code: str = str(problem.get("code", "D9001"))
        """A key of :data:`dep2p.errors.codes.ERRORS`."""
        self.status: int = _whole(problem.get("status"), 500)
        """The HTTP status."""
        self.detail: str = str(problem.get("detail") or problem.get("title") or "no detail")
        """A human-readable description of the problem."""
        self.hint: str = str(problem.get("try", ""))
        """A suggestion for the user; may be empty."""
        super().__init__(self.detail)


class _RefusedArgumentError(ControlError, ValueError):
    """The daemon refused an argument. It is also a ``ValueError``, which a `Node` raises for the same mistake."""


class _MalformedPeerError(_RefusedArgumentError, PeerNotFoundError):
    """A text is neither a peer id nor a member's name. A `Node` searches for that peer, and does not find it."""


_REFUSED_ARGUMENTS: Final[Mapping[str, type[ControlError]]] = {
    "D1005": _RefusedArgumentError,  # a wrong field
    "D4004": _MalformedPeerError,
    "D5012": _RefusedArgumentError,  # a name that already has a handler
}


class DaemonUnreachableError(ControlError):
    """A temporary failure: no daemon answers, it is stopping, or it went away during the call. A retry may succeed.

    ``code`` is D3001, or D3006 for a daemon that is stopping or draining.
    """

    def __init__(self, detail: str, hint: str = "", *, code: str = "D3001", was_sent: bool = True) -> None:
        info = ERRORS[code]
        super().__init__(
            {
                "code": info.code,
                "title": info.title,
                "status": info.http_status,
                "detail": detail,
                "try": hint or info.what_to_try,
            }
        )
        self.was_sent = was_sent
        """False when the daemon certainly did not carry out the call, so that the call may be retried."""


class FeedEndedError(ControlError):
    """A permanent failure: an open subscription, handler, consumer or session cannot resume, however long the program
    waits.

    For example, the node left the realm, the queue was deleted, the token is wrong, or the daemon has a different
    version. ``code`` is D3009; ``reason`` has the cause.
    """

    def __init__(self, feed: str, reason: Dep2pError) -> None:
        info = ERRORS["D3009"]
        super().__init__(
            {
                "code": info.code,
                "title": info.title,
                "status": info.http_status,
                "detail": f"{feed} cannot continue: {reason}",
                "try": info.what_to_try,
            }
        )
        self.feed = feed
        """The name of the feed, as in `FeedInterrupted`."""
        self.reason = reason
        """The error that ended it, which has the code of the cause (`code_of`)."""


def unexpected_answer(detail: str) -> ControlError:
    """Return the error of an answer that is not that of a daemon of this version."""
    return ControlError({"code": "D3007", "status": 502, "detail": f"unexpected response: {detail}"})


def name_taken(detail: str) -> ControlError:
    """Return the error with which the daemon refuses a second handler of a name."""
    info = ERRORS["D5012"]
    return _RefusedArgumentError(
        {"code": info.code, "title": info.title, "status": info.http_status, "detail": detail, "try": info.what_to_try}
    )


def too_late(detail: str) -> ControlError:
    """Return the error of an answer to a request whose caller no longer waits."""
    return ControlError({"code": "D5011", "status": 404, "detail": detail})


# Most specific first, so that a subclass does not get its base's code.
_CODES: Final[tuple[tuple[type[Dep2pError], str], ...]] = (
    (ConfigError, "D1003"),
    (IdentityError, "D2001"),
    (RealmFileError, "D2002"),
    (RealmSecretError, "D2005"),
    (ListenError, "D3003"),
    (FileTransferError, "D6009"),
    (PeerNotFoundError, "D4001"),
    (NotMemberError, "D4002"),
    (NotInRealmError, "D4003"),
    (GovernanceError, "D4010"),
    (SealedContentError, "D4044"),
    (RequestTimeoutError, "D5001"),
    (HandlerError, "D5002"),
    (ServiceNotFoundError, "D5017"),
    (ServiceUnavailableError, "D5018"),
    (NotCapturedError, "D5019"),
    (SubscriptionTakenError, "D5020"),
    (NoHandlerError, "D5003"),
    (HeadersTooLargeError, "D5016"),
    (MessageTooLargeError, "D5004"),
    (RateLimitedError, "D5005"),
    (OverloadedError, "D5006"),
    (ProtocolError, "D5007"),
    (RemoteError, "D5008"),
    (ProtocolNotSupportedError, "D5009"),
    (TopicNotFoundError, "D5010"),
    (NoPeersSubscribedError, "D5013"),
    (TooManyTopicsError, "D5014"),
    (PublishRefusedError, "D5015"),
    (SessionClosedError, "D5101"),
    (SessionFullError, "D5102"),
    (SessionResetError, "D5103"),
    (SessionGapError, "D5104"),
    (SessionNotFoundError, "D5105"),
    (SessionTokenError, "D5106"),
    (AlreadyRespondedError, "D5107"),
    (QueueNotFoundError, "D5201"),
    (ChannelNotFoundError, "D5202"),
    (QueueMessageNotFoundError, "D5203"),
    (QueueExistsError, "D5204"),
    (QueueFullError, "D5205"),
    (LockLostError, "D5209"),
    (NotInFlightError, "D5206"),
    (QueueAccessError, "D5207"),
    (AccessDeniedError, "D4040"),
    (QueueConsumerClosedError, "D5208"),
    (QueueIsDistributedError, "D5210"),
    (PartitionMovedError, "D5211"),
    (QueuePartlyPublishedError, "D5212"),
    (JobError, "D5214"),
    (DeliveryExpiredError, "D5402"),
    (DeliveryFailedError, "D5401"),
    (DeliveryQueueFullError, "D5403"),
    (DeliveryUnknownError, "D5404"),
    (StoreFullError, "D5302"),
    (NotOwnerError, "D5213"),
    (StoreLockedError, "D5303"),
    (StoreBehindError, "D5320"),
    (StoreUnknownError, "D5304"),
    (StoreError, "D5301"),
    (StreamClosedError, "D6001"),
    (TraceRunningError, "D7006"),
    (CollectorTakenError, "D7007"),
    (TraceError, "D7005"),
)
_EXCEPTIONS: Final[dict[str, type[Dep2pError]]] = {
    "D1007": MessageTooLargeError,  # a body that is too large for the control API is too large for a message, too
    **{code: kind for kind, code in _CODES if kind not in (ConfigError, IdentityError, ListenError)},
}


_CONNECTION_CLOSED: Final = "connection closed"
_NODE_REMOVED: Final = "this node was removed"
_ARGUMENT_REFUSED: Final = "argument refused"
_TRY_AGAIN: Final = "Try again: the next call opens a new connection."


def code_of(error: BaseException) -> str:
    """Return the D-code of an exception, or D9001 if no table lists the exception."""
    if isinstance(error, ControlError | ConfigError):
        return error.code
    for kind, code in _CODES:
        if isinstance(error, kind):
            return code
    return "D9001"


def codes_by_class_name() -> dict[str, str]:
    """Return the usual D-code of each exception class."""
    own = {DaemonUnreachableError.__name__: "D3001", FeedEndedError.__name__: "D3009"}
    return {kind.__name__: code for kind, code in _CODES} | own


def handler_fields(error: BaseException) -> dict[str, str]:
    """Return the fields that a problem has for a handler's own code, and for the wrong field of an invalid body."""
    if not isinstance(error, HandlerError | DeliveryFailedError) or not isinstance(error.app_code, str):
        return {}
    return {"app_code": error.app_code} | ({"field": error.field} if isinstance(error, InvalidBodyError) else {})


def cause_fields(error: BaseException) -> dict[str, str]:
    """Return the title, cause and advice of an error that has the code of another kind, because programs expect that.

    A closed connection and this node's removal have the code of a refused member, and a refused argument that of a
    broken protocol.
    """
    if is_connection_lost(error):
        return {"title": "the connection was closed", "cause": _CONNECTION_CLOSED, "try": _TRY_AGAIN}
    if is_own_removal(error):
        advice = "join the realm again with a new identity and a new invite"
        return {"title": ERRORS["D4002"].title, "cause": _NODE_REMOVED, "try": advice}
    if is_refused_argument(error):
        advice = ERRORS["D1005"].what_to_try
        return {"title": "the queue's node refused an argument", "cause": _ARGUMENT_REFUSED, "try": advice}
    return {}


def _whole(value: object, default: int) -> int:
    return value if isinstance(value, int) else default


def error_from_problem(problem: Mapping[str, object], status: int = 0) -> Dep2pError:
    """Return the exception for a problem: the library's own where there is one, else :class:`ControlError`."""
    code = str(problem.get("code", ""))
    if find(code) is None:
        problem = {"code": "D3007", "status": status, "detail": f"not a dep2p error response: {str(problem)[:200]}"}
        return ControlError(problem)
    kind = _EXCEPTIONS.get(code)
    if code == "D3006":  # a program handles a stopping daemon like a killed one
        text = str(problem.get("detail", ""))
        return DaemonUnreachableError(text, str(problem.get("try", "")), code=code, was_sent=False)
    if kind is None:
        return _REFUSED_ARGUMENTS.get(code, ControlError)({"status": status, **problem})
    text = str(problem.get("detail", ""))
    if kind is RateLimitedError:
        return RateLimitedError(text, _whole(problem.get("retry_after_ms"), 0))
    if kind is QueueFullError:
        full = QueueFullError(text)
        full.is_about_batch = problem.get("is_about_batch") is True
        return full
    if kind is NotMemberError and problem.get("cause") == _CONNECTION_CLOSED:
        return connection_lost(text)
    if kind is NotMemberError and problem.get("cause") == _NODE_REMOVED:
        return own_removal(text)
    if kind is NotMemberError:
        return not_member(text, is_removal=problem.get("is_removal") is True)
    if kind is SessionClosedError and problem.get("has_failed") is True:
        return SessionFailedError(text)
    if kind is ProtocolError and problem.get("cause") == _ARGUMENT_REFUSED:
        return refused_argument(text)
    if kind is HandlerError:
        return handler_error(text)
    if kind is NotOwnerError:
        nodes = problem.get("nodes")
        known = tuple(map(str, nodes)) if is_list(nodes) else ()
        return NotOwnerError(text, str(problem.get("owner", "")), 0, known)
    return kind(text)
