"""A stream that is closed during an error looks complete to its peer, so its own program is warned."""

from contextlib import suppress

import pytest

from dep2p.testing import open_nodes


@pytest.mark.parametrize("course", ["fails", "complete", "fails after its end", "reads to the end"])
async def test_only_an_unfinished_stream_that_is_closed_during_its_error_warns(autojump_clock, caplog, course):
    rows = []
    async with open_nodes(2) as (ann, bob):

        @bob.on_stream("rows")
        async def read(stream):
            await stream.send_eof()
            rows.extend([item async for item in stream])

        async def produce(stream):
            try:
                await stream.send(b"row")
                if course == "fails after its end":
                    await stream.send_eof()
                if course == "reads to the end":
                    await anext(stream)
                if course != "complete":
                    raise OSError("disk")
            finally:
                await stream.aclose()

        try:
            raise KeyError("an error from before the stream")
        except KeyError:
            async with ann.stream(bob.peer_id, "rows") as stream:
                with suppress(OSError, StopAsyncIteration):
                    await produce(stream)
        await ann.ping(bob.peer_id)
    assert rows == [b"row"]
    assert caplog.text.count("'rows' was closed during") == (course == "fails")
