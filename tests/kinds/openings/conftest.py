"""One suite of behaviour for `Node.open`, `Client.open`, `Client.embedded` and the blocking client."""

import anyio.from_thread
import pytest

from tests.kinds.openings.world import OPENINGS, opened_world


@pytest.fixture(scope="module", params=OPENINGS)
def world(request):
    with (
        anyio.from_thread.start_blocking_portal("trio") as portal,
        portal.wrap_async_context_manager(opened_world(request.param)) as opened,
    ):
        opened.portal = portal
        yield opened
