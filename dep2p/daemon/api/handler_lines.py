"""The feed of a program's handler, which ends with an error when the realm stops sending to it."""

from collections.abc import Callable

from dep2p.daemon.api.context import Control
from dep2p.daemon.api.resources.subscriptions import LineQueue, LinesResponse
from dep2p.daemon.problems import problem_of
from dep2p.errors import AccessDeniedError


def handler_lines(
    control: Control,
    realm: str | None,
    queue: LineQueue,
    end: Callable[[], None],
    *,
    service: str | None = None,
    feed: str | None = None,
) -> LinesResponse:
    """Return the response of a registered handler. Calls ``end`` and raises AccessDeniedError on a removed node."""

    def deny(denial: AccessDeniedError) -> None:
        queue.close(queue.form.encode({"error": problem_of(denial)}))

    try:
        unwatch = control.node.roster.watch_serving(realm, service, deny)
    except AccessDeniedError:
        end()
        raise

    def end_both() -> None:
        unwatch()
        end()

    control.subscriptions.name(queue, feed)
    return LinesResponse(queue, end_both)
