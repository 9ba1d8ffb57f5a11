"""The rows of the table: a scenario, and the outcome that every opening must give after any wait."""

from collections.abc import Callable
from dataclasses import dataclass

import trio

import dep2p
from dep2p import Dep2pError

ROWS = []


@dataclass(frozen=True)
class Row:
    scenario: Callable
    outcome: object
    """The outcome, or a function of the wait that returns it."""
    of_clients: object
    """The outcome on every client, where docs/design/in-process.md states a difference."""
    of_blocking: object
    waits: bool


def gives(outcome, *, of_clients=None, of_blocking=None):
    """Add a scenario. It takes a `VirtualWorld`, and also the seconds to wait if it has a second parameter."""

    def add(scenario):
        ROWS.append(Row(scenario, outcome, of_clients, of_blocking, scenario.__code__.co_argcount == 2))
        return scenario

    return add


def name_of(error):
    """Return the nearest class of an error that a program can import."""
    return next(each.__name__ for each in type(error).__mro__ if hasattr(dep2p, each.__name__))


async def result_of(call):
    try:
        return await call
    except Dep2pError as error:
        return name_of(error)


async def all_of(items):
    return [item async for item in items]


async def ready(world):
    """Wait until the handlers of both sides are known to the other."""
    if hasattr(world.program.target, "handlers_ready"):
        await world.program.handlers_ready()
    await trio.sleep(3)
