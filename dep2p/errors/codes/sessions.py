"""The D-codes of ordered sessions."""

from typing import Final

from dep2p.errors.codes.model import EXIT_FAILED, EXIT_NOT_FOUND, EXIT_REFUSED, EXIT_USAGE, ErrorInfo

SESSION_ROWS: Final = (
    ErrorInfo(
        "D5101",
        "the ordered session has ended",
        "One side closed the session, or it timed out: its client did not reconnect in time, or did not acknowledge.",
        "Open another session; the cause says which of the two it was.",
        409,
        EXIT_FAILED,
    ),
    ErrorInfo(
        "D5102",
        "the ordered session is full",
        "The session's buffer is full of pushes that the client has not handled. This push was not sent.",
        "Push again later, or wait for room; raise session_items_max or session_bytes_max in [limits].",
        429,
        EXIT_REFUSED,
    ),
    ErrorInfo(
        "D5103",
        "the ordered session was reset",
        "The server does not have what the client asked for: it has restarted, the session expired, or the "
        "pushes were already acknowledged. The missing pushes are lost.",
        "Fetch the current state from the server, then continue; later pushes arrive in order again.",
        409,
        EXIT_FAILED,
    ),
    ErrorInfo(
        "D5104",
        "a gap in the ordered session",
        "Sequence numbers were skipped, because the server reserved them and did not fill them in time.",
        "Continue, or fetch the current state from the server.",
        409,
        EXIT_FAILED,
    ),
    ErrorInfo(
        "D5105",
        "no such session",
        "No ordered session of this node has that id: it has ended, or never existed.",
        "List the sessions with `dep2p session ls`.",
        404,
        EXIT_NOT_FOUND,
    ),
    ErrorInfo(
        "D5106",
        "wrong session token",
        "The token is malformed, or it belongs to a session with a different server or name.",
        "Copy the whole token, or leave it out to open a new session.",
        400,
        EXIT_USAGE,
    ),
    ErrorInfo(
        "D5107",
        "the request was already answered",
        "A push was bound to precede a response that was already sent, or the request was answered a second time.",
        "Bind such pushes before you answer the request, or push them without binding.",
        409,
        EXIT_FAILED,
    ),
    ErrorInfo(
        "D5150",
        "no such MQTT session",
        "This daemon has no session with that client id and login. A session stays at the site where it began.",
        "List the sessions with `dep2p mqtt clients`.",
        404,
        EXIT_NOT_FOUND,
    ),
)
