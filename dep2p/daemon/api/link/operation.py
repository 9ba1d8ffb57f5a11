"""The operations of the link that have no routing: the calls that a program makes once for each message."""

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Any

from dep2p.control_api.link import Op
from dep2p.daemon.api.context import Control
from dep2p.daemon.tokens import IssuedToken
from dep2p.protocols.rights.right_set import RightKind

OpRule = Callable[[IssuedToken, Control, Any], Awaitable[None]]
"""Raises AccessDeniedError unless the token may make the call."""


@dataclass(frozen=True, slots=True)
class LinkOperation:
    """An operation that runs in a task. Its HTTP route calls the same function."""

    kind: type[Op]
    route: tuple[str, str]
    """Method and template of that route, under which the metrics count the operation."""
    rule: OpRule
    perform: Callable[[Control, Any], Awaitable[object]]


@dataclass(frozen=True, slots=True)
class ImmediateOperation:
    """An operation that never waits, so that it runs in the order of its frame. The client may ask for no answer."""

    kind: type[Op]
    route: tuple[str, str]
    right: RightKind
    """For any name: the call has a random id that only a call with the right for its name has got."""
    perform: Callable[[Control, Any], None]


def needs(right: RightKind, names: Callable[[Any], Iterable[str]]) -> OpRule:
    """Return the rule that needs a right for each of a call's names."""

    async def rule(token: IssuedToken, _control: Control, op: Op) -> None:
        for name in names(op):
            token.require(right, name)

    return rule
