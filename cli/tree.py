"""The tree of commands. It imports nothing heavy before a command needs it: ``--help`` answers at once."""

import os
import re
import sys
from collections.abc import Sequence
from dataclasses import replace
from functools import cache
from importlib import import_module
from typing import Annotated, Any, Final
lazy from difflib import get_close_matches

import typer
lazy from typer._click import Command, Context

from dep2p import __version__
from dep2p.cli.framework import completion
from dep2p.cli.framework.command import Invocation, root_callback, silence_stdout
from dep2p.cli.framework.errors import ErrorReport, describe, show
from dep2p.cli.framework.names import LABELS, MemberLabels, member_labels
from dep2p.cli.framework.usage import PlainGroup, group_by_task, nearest_option
from dep2p.errors.codes import EXIT_INTERRUPTED, EXIT_OK, EXIT_USAGE

_TASKS: Final = {
    "Get started": {
        "realm": "commands.realm.live",
        "daemon": "commands.daemon",
        "status": "commands.status",
        "dashboard": "commands.dashboard.command",
        "help": "framework.manual",
        "docs": "commands.docs.command",
    },
    "Send and receive": {
        "publish": "commands.publish",
        "subscribe": "commands.subscribe",
        "request": "commands.request",
        "reply": "commands.reply",
        "send": "commands.send",
        "listen": "commands.listen",
        "notify": "commands.request",
        "queue": "commands.queue.admin",
        "stream": "commands.stream.send",
        "value": "commands.state.value",
        "folder": "commands.state.folder",
        "session": "commands.session",
    },
    "Look around": {
        "top": "commands.top.command",
        "peer": "commands.peer",
        "topic": "commands.topic",
        "service": "commands.service",
        "mqtt": "commands.mqtt",
        "outbox": "commands.send",
        "events": "commands.events",
    },
    "Find faults": {
        "check": "commands.check.command",
        "doctor": "commands.doctor.command",
        "netcheck": "commands.netcheck.command",
        "errors": "commands.errors",
        "losses": "commands.losses",
        "trace": "commands.trace.reports",
    },
    "Administer the node": {
        "shutdown": "commands.daemon",
        "id": "commands.id",
        "config": "commands.config",
        "context": "commands.context",
        "token": "commands.token",
        "backup": "commands.backup",
        "restore": "commands.backup",
        "verify": "commands.backup",
        "completion": "framework.completion",
    },
    "Measure": {
        "bench": "commands.bench",
        "simulate": "commands.simulate",
    },
}
"""The commands by heading, in the order of the help, each with the module below ``dep2p.cli`` that registers it."""
_MODULES: Final = {name: module for commands in _TASKS.values() for name, module in commands.items()}
_ALIASES: Final = {"pub": "publish", "sub": "subscribe", "stop": "shutdown", "version": "--version"}
_SYNONYMS: Final = (
    ("rm", "remove", "delete"),
    ("ls", "list"),
    ("create", "new", "add"),
    ("put", "publish", "pub"),
    ("consume", "work", "worker"),
)
"""Verbs that differ between groups, and that no likeness of spelling finds."""
_FORMS_FOR_MOSQUITTO: Final = {
    "dep2p publish": "dep2p publish TOPIC BODY   (without mosquitto_pub's -t and -m)",
    "dep2p subscribe": "dep2p subscribe TOPIC --count N --timeout TIME   (for mosquitto_sub's -t, -C and -W)",
}
_MOSQUITTO_OPTION: Final = re.compile(r"no such option: -[mCW]$|'-t': '[^-.\d]")
"""The errors that those options cause. Here -t is the timeout, so a topic is refused as a time."""
_FORMS_FOR_ERRORS: Final = {
    ("dep2p publish", "no such option: -l"): "dep2p publish TOPIC --lines",
    ("dep2p publish", "got unexpected extra"): "dep2p publish TOPIC 'several words'   (quote the body)",
    ("dep2p reply", "got unexpected extra"): "dep2p reply NAME --command 'echo ANSWER'",
}
"""By a command and the start of its error: what someone with the habits of other tools has meant."""
_OPTIONS_WITH_VALUE: Final = ("--data-dir", "--socket", "--context")
_FLAGS: Final = ("--json", "--quiet", "-q", "--no-color", "--no-reconnect")


def _print_version(wanted: bool) -> None:
    if wanted:
        print(f"dep2p {__version__}")
        raise typer.Exit(EXIT_OK)


def _root(
    run: Invocation,
    version: Annotated[
        bool, typer.Option("--version", description="Print the version.", callback=_print_version, is_eager=True)
    ] = False,
) -> None:
    """Talk to your peers, with no server in between: run a node, join a realm, send messages and files.

    To begin, run `dep2p realm new NAME` or `dep2p realm join`, and then `dep2p daemon`. `dep2p help COMMAND` shows a
    manual page. The options below also work after the command. `pub`, `sub` and `stop` stand for publish, subscribe and
    shutdown. A TIME is in seconds, or has units: 500ms, 10m, 1h30m.
    """
    LABELS.set(MemberLabels(lambda: replace(run, call_reconnect_s=0.0).with_calls(member_labels)))


@cache
def _app(*modules: str) -> typer.Typer:
    app = typer.Typer(
        name="dep2p",
        cls=group_by_task(_TASKS),
        no_args_is_help=True,
        pretty_exceptions_enable=False,
        rich_markup_mode=None,
        add_completion=False,
        context_settings={"help_option_names": ["--help", "-h"], "max_content_width": 100},
    )
    root_callback(app, _root)
    for module in modules:
        import_module(f"dep2p.cli.{module}").register(app)
    return app


@cache
def _tree(*modules: str) -> "Command":
    return typer.main.get_command(_app(*modules))


def root_command() -> "Command":
    """The whole command tree, as Typer builds it."""
    return typer.main.get_command(_app(*dict.fromkeys(_MODULES.values())))


def _without_alias(args: list[str]) -> list[str]:
    """Replace the command's name, also after ``help``, if it is one that other tools use."""
    words = enumerate(args)
    for index, word in words:
        if word == "help" and args[index + 1 :] == ["version"]:  # an option, which the main page describes
            return args[: index + 1]
        if word in _ALIASES:
            return [*args[:index], _ALIASES[word], *args[index + 1 :]]
        if word in _OPTIONS_WITH_VALUE:
            next(words, None)
        elif not word.startswith("-") and word != "help":
            break
    return args


def _command_for(args: Sequence[str]) -> "Command":
    """Return the tree with only the command that the arguments name: loading the others would double the start time."""
    words = iter(args)
    for word in words:
        if word in _OPTIONS_WITH_VALUE:
            next(words, None)
        elif word == "--version":
            return _tree()
        elif word in _MODULES and word != "help":  # which describes the others
            return _tree(_MODULES[word])
        elif word not in _FLAGS:
            break
    return _tree(*dict.fromkeys(_MODULES.values()))


def run(args: list[str]) -> int:
    """Run the command line and return its exit code (see the manual page)."""
    for stream in (sys.stdout, sys.stderr):
        reconfigure = getattr(stream, "reconfigure", None)
        if reconfigure is not None:
            reconfigure(errors="backslashreplace")
    if completion.VARIABLE in os.environ:
        completion.prepare()
    args = _without_alias(args)
    wants_json = "--json" in (args[: args.index("--")] if "--" in args else args)
    try:
        result: object = _command_for(args).main(args, prog_name="dep2p", standalone_mode=False)
        sys.stdout.flush()
    except BrokenPipeError:
        silence_stdout()
        return EXIT_OK
    except KeyboardInterrupt, typer.Abort:
        return EXIT_INTERRUPTED
    except OSError as error:  # a closed output, a full disk
        failure = describe(error)
        silence_stdout()
        show(failure, json=wants_json)
        return failure.exit_code
    except Exception as error:
        if not hasattr(error, "format_message"):
            raise
        return _usage_error(error, args, json=wants_json)
    return result if isinstance(result, int) else EXIT_OK


def _usage_error(error: Any, args: list[str], *, json: bool) -> int:
    context = error.ctx if hasattr(error, "ctx") else None
    if type(error).__name__ == "NoArgsIsHelpError":
        print(error.format_message(), file=sys.stderr)
        return EXIT_USAGE
    path = context.command_path if context is not None else "dep2p"
    message = " ".join(str(error.format_message()).split())
    message = message[:1].lower() + message[1:]
    tries = [f"{path} --help"]
    nearest = _nearest(error, context)
    message = message.split(". Did you mean")[0].split(" (Possible options")[0].rstrip(".")
    if path in _FORMS_FOR_MOSQUITTO and _MOSQUITTO_OPTION.search(message):
        tries = [_FORMS_FOR_MOSQUITTO[path], *tries]
    elif forms := [
        form for (at, start), form in _FORMS_FOR_ERRORS.items() if at == path and f"{message} ".startswith(f"{start} ")
    ]:
        tries = [*forms, *tries]
    elif nearest is not None and not nearest.startswith("-") and type(error).__name__ == "NoSuchOption":
        tries = [f"{path} … {nearest} …   (a positional argument: give its value without an option name)", *tries]
    elif nearest is not None:
        tries = [f"{path} {nearest}   (did you mean this?)", *tries]
    show(ErrorReport(message, "D1001", EXIT_USAGE, tries=tuple(tries)), json=json)
    return EXIT_USAGE


def _nearest(error: Any, context: "Context | None") -> str | None:
    name = type(error).__name__
    if context is None:
        return None
    if name == "NoSuchOption":
        return nearest_option(str(error.option_name), context.command.get_params(context))
    if "No such command" in str(error) and isinstance(context.command, PlainGroup):
        known = list(context.command.list_commands(context))
        wrong = str(error).split("'")[1] if "'" in str(error) else ""
    else:
        return None
    synonyms = [name for verbs in _SYNONYMS if wrong in verbs for name in verbs if name in known]
    if synonyms and context.parent is not None:  # a bare `put` lacks its group, and is no other word for `publish`
        return synonyms[0]
    groups = {name: each for name, each in context.command.commands.items() if isinstance(each, PlainGroup)}
    below = [f"{name} {wrong}" for name in known if name in groups and wrong in groups[name].commands]
    found = (
        get_close_matches(wrong, known, n=1, cutoff=0.8) or below or get_close_matches(wrong, known, n=1, cutoff=0.5)
    )
    return found[0] if found else None
