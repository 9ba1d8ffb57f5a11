"""A handshake that fails leaves nothing for the garbage collector."""

import gc
from collections import Counter
from unittest.mock import Mock

import pytest

from dep2p.base.limits import Limits
from dep2p.errors import StreamClosedError
from dep2p.node.realm.handshakes import Attempt, Handshakes


async def test_an_attempt_on_an_ended_connection_is_freed_at_once(nursery):
    async def open_stream(*_arguments, **_options):
        raise StreamClosedError("the connection has ended")

    connection = Mock(open_stream=open_stream)
    parts = {"responder": Mock(), "features": (), "rng": Mock(), "counts": Counter(), "admission": Mock()}
    handshakes = Handshakes(Mock(), Limits(), **parts)
    handshakes.use(nursery)
    gc.disable()
    try:
        with pytest.raises(StreamClosedError, match="has ended"):
            await handshakes.settle(connection)
        held = [each for each in gc.get_objects() if type(each) is Attempt and each.connection is connection]
    finally:
        gc.enable()
    assert [each.error.__traceback__ for each in held] in ([], [None])
