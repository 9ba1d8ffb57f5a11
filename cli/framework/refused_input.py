"""A command that takes many messages says how many it has stored when it fails half-way, so that none is repeated."""

from collections.abc import AsyncGenerator
from contextlib import aclosing

from dep2p.cli.framework.errors import CliError
from dep2p.errors import Dep2pError


class InputRefusal:
    """Holds back the error of bad input until the messages before it are published, and their number is certain."""

    def __init__(self) -> None:
        self._error: CliError | None = None

    async def until_refused[T](self, items: AsyncGenerator[T]) -> AsyncGenerator[T]:
        """Yield the items before the bad one."""
        try:
            async with aclosing(items):
                async for item in items:
                    yield item
        except CliError as error:
            self._error = error

    def raise_after(self, count: int) -> None:
        """Raise the error, if there was one, with the number of published messages."""
        if self._error is not None:
            add_count(self._error, count)
            raise self._error


def add_count(error: Dep2pError, count: int) -> None:
    """Add the number of published messages to an error's text, unless it is 0."""
    if count:
        error.args = (f"{error}; {count} messages before it were published, so leave them out of the next run",)
