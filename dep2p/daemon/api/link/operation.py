"""The operations of the link that have no routing: the calls that a program makes once for each message."""

import inspect
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Any

from dep2p.base.concurrency.exception_groups import first_error
from dep2p.control.link import Op
from dep2p.daemon.api.context import Control
from dep2p.daemon.api.route_rights import AnyName, NameRule
from dep2p.daemon.api.routing import ApiRoute, Attempt, CallJoining, Shortcut, WithShortcut
from dep2p.daemon.problems import problem_of
from dep2p.daemon.tokens import IssuedToken

OpRule = Callable[[IssuedToken, Control, Any], Awaitable[None]]
"""Raises AccessDeniedError unless the token may make the call."""


@dataclass(frozen=True, slots=True)
class LinkOperation:
    """An operation that runs in a task. Its HTTP route calls the same function."""

    route: tuple[str, str]
    """Method and template of that route, under which the metrics count the operation."""
    rule: OpRule
    perform: Callable[[Control, Any], Awaitable[object]]
    joining: CallJoining | None = None
    shortcut: Shortcut | None = None
    attempt: Attempt | None = None


@dataclass(frozen=True, slots=True)
class ImmediateOperation:
    """An operation that never waits, so that it runs in the order of its frame. The client may ask for no answer."""

    route: tuple[str, str]
    rule: AnyName
    """For any name: the call has a random id that only a call with the right for its name has got."""
    perform: Callable[[Control, Any], None]


def count_calls(control: Control, operation: LinkOperation | ImmediateOperation, status: int, calls: int = 1) -> None:
    """Count calls that have ended."""
    control.requests[(*operation.route, status)] += calls


def counted_problem(
    control: Control, operation: LinkOperation | ImmediateOperation, error: Exception
) -> dict[str, object]:
    """Count a call that has failed, and return its problem."""
    problem = problem_of(first_error(error))
    count_calls(control, operation, int(str(problem["status"])))
    return problem


def operations_of(routes: Iterable[ApiRoute]) -> dict[type[Op], LinkOperation | ImmediateOperation]:
    """Collect the operations that routes name. A plain function is an immediate operation."""
    found: dict[type[Op], LinkOperation | ImmediateOperation] = {}
    for route in routes:
        for kind, given in route.link.items():
            joining = given if isinstance(given, CallJoining) else None
            shortcut, attempt = given[1:] if isinstance(given, WithShortcut) else (None, None)
            perform: Callable[..., Any] = given[0] if isinstance(given, CallJoining | WithShortcut) else given
            label, waits = (route.methods[0], route.path), inspect.iscoroutinefunction(perform)
            if waits and isinstance(route.rule, NameRule | AnyName):
                found[kind] = LinkOperation(label, route.rule.check_op, perform, joining, shortcut, attempt)
            elif not waits and isinstance(route.rule, AnyName):
                found[kind] = ImmediateOperation(label, route.rule, perform)
            else:
                raise TypeError(f"the rule of {route.name} cannot check {kind.__name__}")
    return found
