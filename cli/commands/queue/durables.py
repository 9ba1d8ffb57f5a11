"""``dep2p queue durable``: the positions that durable subscriptions have saved in a capturing queue."""

import time
from typing import Annotated, Final

import typer

from dep2p.cli.commands.queue.options import QueueArgument, QueueTarget, YesOption, ask, with_target
from dep2p.cli.commands.queue.replay import parse_position
from dep2p.cli.framework.command import Invocation, command, group
from dep2p.cli.framework.errors import CliError
from dep2p.cli.framework.names import member_label
from dep2p.cli.framework.render import duration, table
from dep2p.control.errors import code_of
from dep2p.errors import AccessDeniedError, Dep2pError
from dep2p.errors.outside_text import printable
from dep2p.errors.refused_argument import is_refused_argument
lazy from dep2p.client import Client, DurableInfo, SetAsideInfo

_COUNTED_MAX: Final = 1_000
"""The most messages that the question before a drop counts."""

DurableArgument = Annotated[str, typer.Argument(description="The durable name, or its id from `ls`.", metavar="NAME")]
IdsArgument = Annotated[
    list[str] | None, typer.Argument(description="Ids from `failed`; all without one.", metavar="ID")
]


@with_target
def list_durables(run: Invocation, queue: QueueArgument, *, at: QueueTarget) -> None:
    """List the durable names of a capturing queue, with their owners and lag."""

    async def body(client: "Client") -> "list[DurableInfo]":
        return await (await at.queues(client)).durables(queue)

    found = run.with_calls(body)
    if run.json:
        run.emit({"durables": found})
    elif not found:
        run.say("no durable names")
    else:
        run.print(table(["NAME", "TOPIC", "OWNER", "LAG", "SAVED", "ID"], list(map(_row, found)), right=[3]))
        for each in found:
            if each.is_overtaken:
                run.say(f"retention has removed messages that {each.name!r} had not handled; LAG leaves them out")
            if each.set_aside:
                held = f", for which keys wait ({each.held_keys:,})" if each.held_keys else ""
                run.say(f"{each.name!r} has set aside {each.set_aside:,}{held}: see `dep2p queue durable failed`")


def _row(each: "DurableInfo") -> list[str]:
    owner = "administrators" if each.is_shared else member_label(each.member)
    return [
        printable(each.name) or "(saved by 0.3.0)",
        printable(each.topic),
        printable(f"token {each.token} of {owner}" if each.token else owner),
        f"{each.lag:,}{'+' if each.is_lag_partial else ''}",
        f"{duration(max(0.0, time.time() - each.saved_s))} ago",
        printable(each.id),
    ]


@with_target
def reset(
    run: Invocation,
    queue: QueueArgument,
    durable: DurableArgument,
    to: Annotated[
        str,
        typer.Option("--to", description="start, end, a message's id, a date, or an age like 2h.", metavar="POSITION"),
    ] = "start",
    yes: YesOption = False,
    *,
    at: QueueTarget,
) -> None:
    """Move a durable name back or forward: its next subscription begins there."""
    position = parse_position(to, "--to")
    ask(run, f"move the durable name {printable(durable)} to {printable(to)}?", yes=yes)

    async def body(client: "Client") -> None:
        await (await at.queues(client)).reset_durable(queue, durable, position)

    run.with_calls(body)
    _report(run, queue, durable, f"moved to {printable(to)}")


@with_target
def remove(
    run: Invocation, queue: QueueArgument, durable: DurableArgument, yes: YesOption = False, *, at: QueueTarget
) -> None:
    """Delete a durable name. The messages are kept."""
    ask(run, f"delete the durable name {printable(durable)} and its position?", yes=yes)

    async def body(client: "Client") -> None:
        await (await at.queues(client)).delete_durable(queue, durable)

    run.with_calls(body)
    _report(run, queue, durable, "deleted")


@with_target
def list_failed(
    run: Invocation,
    queue: QueueArgument,
    durable: DurableArgument,
    count: Annotated[int, typer.Option("--count", "-n", description="Maximum number to list.", ge=1)] = 1_000,
    *,
    at: QueueTarget,
) -> None:
    """List the messages that a durable name has set aside, because its handler has failed on them."""

    async def body(client: "Client") -> "list[SetAsideInfo]":
        return await (await at.queues(client)).set_aside(queue, durable, count=count + 1)

    found = run.with_calls(body)
    found, has_more = found[:count], len(found) > count
    if run.json:
        run.emit({"messages": found, "more": has_more})
    elif not found:
        run.say("no messages are set aside")
    else:
        titles = ["ID", "TOPIC", "AGE", "ATTEMPTS", "ERROR", "HOLDS KEY", "BODY"]
        run.print(table(titles, list(map(_failed_row, found)), right=[3]))
        if has_more:
            run.say(f"these are the oldest {count:,}: raise --count to see more")


def _failed_row(each: "SetAsideInfo") -> list[str]:
    return [
        printable(each.id),
        printable(each.topic) or "(not in this copy)",
        duration(max(0.0, time.time() - each.stored_s)) if each.stored_s else "",
        f"{each.attempts:,}" if each.attempts else "",
        printable(each.error),
        "yes" if each.holds_key else "no",
        printable(each.excerpt),
    ]


@with_target
def retry(
    run: Invocation, queue: QueueArgument, durable: DurableArgument, ids: IdsArgument = None, *, at: QueueTarget
) -> None:
    """Have a running program try the messages that it has set aside again now, instead of after their pauses."""

    async def body(client: "Client") -> int:
        queues = await at.queues(client)
        try:
            return await queues.retry_set_aside(queue, durable, ids or None)
        except Dep2pError as error:
            if not (code_of(error) == "D1005" or is_refused_argument(error)):
                raise
            # The usual advice for a refusal is about fields and options, but here the reader is the cause.
            advice = "follow the error's advice; messages that are set aside are kept, and come again without a retry"
            raise CliError(str(error), code_of(error), tries=(advice,)) from error

    count = run.with_calls(body)
    if run.json:
        run.emit({"queue": queue, "durable": durable, "retrying": count})
    else:
        run.say(f"retrying: {count:,}")


@with_target
def drop(
    run: Invocation,
    queue: QueueArgument,
    durable: DurableArgument,
    ids: IdsArgument = None,
    yes: YesOption = False,
    *,
    at: QueueTarget,
) -> None:
    """Give up messages that a durable name has set aside. Those that wait behind them go on."""
    chosen = ids or (None if yes else _confirmed_ids(run, queue, durable, at))

    async def body(client: "Client") -> int:
        return 0 if chosen == [] else await (await at.queues(client)).drop_set_aside(queue, durable, chosen)

    count = run.with_calls(body)
    if run.json:
        run.emit({"queue": queue, "durable": durable, "dropped": count})
    else:
        run.say(f"dropped: {count:,}")


def _confirmed_ids(run: Invocation, queue: str, durable: str, at: QueueTarget) -> list[str] | None:
    """Ask whether to drop all that is set aside. Return the ids that the question has counted, so that a message which
    fails meanwhile stays; None for all, if they cannot be counted."""

    async def body(client: "Client") -> list[str] | None:
        try:
            found = await (await at.queues(client)).set_aside(queue, durable, count=_COUNTED_MAX + 1)
        except AccessDeniedError:  # the list needs queue-consume, and the drop does not
            return None
        return [each.id for each in found]

    ids = run.with_calls(body)
    if ids == []:
        return ids
    if ids is None:
        which = "all messages"
    elif len(ids) > _COUNTED_MAX:
        which, ids = f"all of the over {_COUNTED_MAX:,} messages", None
    else:
        which = f"the {len(ids):,} messages" if ids[1:] else "the 1 message"
    stay = "Those that wait behind stay, and go to the handler."
    ask(run, f"give up {which} that {printable(durable)} has set aside? {stay}", yes=False)
    return ids


def _report(run: Invocation, queue: str, durable: str, done: str) -> None:
    if run.json:
        run.emit({"queue": queue, "durable": durable})
    else:
        run.say(f"the durable name {printable(durable)} was {done}")


def register_durables(queue: typer.Typer) -> None:
    """Add the group to the ``queue`` group."""
    durable = group(queue, "durable", "The positions of durable subscriptions in a capturing queue.")
    notes = "A subscription that is using the name ends with an error when it next saves its position."
    command(durable, "ls", examples=[("dep2p queue durable ls readings --realm team", "")])(list_durables)
    command(durable, "failed", examples=[("dep2p queue durable failed readings archive --realm team", "")])(list_failed)
    command(durable, "retry", examples=[("dep2p queue durable retry readings archive --realm team", "")])(retry)
    command(durable, "drop", examples=[("dep2p queue durable drop readings archive --realm team", "")])(drop)
    command(
        durable,
        "reset",
        examples=[("dep2p queue durable reset readings archive --to 2h --realm team", "")],
        notes=notes,
    )(reset)
    command(durable, "rm", examples=[("dep2p queue durable rm readings archive --realm team", "")], notes=notes)(remove)
