"""``dep2p config``: the effective configuration, where each value comes from, and whether a file is right."""

from pathlib import Path
from typing import Annotated

import typer

from dep2p.base.files.presence import exists
from dep2p.base.loading.distributions import HAS_NODE
from dep2p.cli.framework.command import Invocation, command, group
from dep2p.cli.framework.render import table
from dep2p.config.environment import CHECK_FILE_ONLY
lazy from dep2p.config.environment import RESERVED, RESERVED_STARTS
lazy from dep2p.config.loader import example_toml, setting_variables
lazy from dep2p.daemon.preflight import certificate_warnings, check_start

FileOption = Annotated[Path | None, typer.Option("--config", description="Read this file instead of the default one.")]


def show_config(
    run: Invocation,
    file: FileOption = None,
    origin: Annotated[bool, typer.Option("--origin", description="Also show where each value comes from.")] = False,
) -> None:
    """Print the configuration that the daemon would start with, as TOML."""
    config = run.config(file=file)
    if run.json:
        shown: dict[str, object] = {
            "config": config.as_dict(),
            "file": None if config.file is None else str(config.file),
        }
        if origin:
            shown["origins"] = dict(config.origins)
        run.emit(shown)
    else:
        run.print(config.to_toml(origin=origin).rstrip("\n"))


def check_config(
    run: Invocation,
    given: Annotated[
        Path | None, typer.Argument(description="The file; by default the one the daemon reads.", metavar="[FILE]")
    ] = None,
    file_only: Annotated[
        bool,
        typer.Option(
            "--file-only",
            envvar=CHECK_FILE_ONLY,
            description="Check only the keys and their values, not whether a daemon could start on this machine.",
        ),
    ] = False,
) -> None:
    """Check the settings, and the files and addresses that they name. Exit status 2 if the daemon would refuse them."""
    config = run.config(file=given)
    warnings = list(config.warnings)
    if HAS_NODE and not file_only:
        check_start(config)
        warnings += certificate_warnings(config)
    for text in warnings:
        run.advise(text)
    where = None if config.file is None else str(config.file)
    if run.json:
        run.emit({"ok": True, "file": where} | ({"warnings": warnings} if warnings else {}))
    else:
        run.print(f"ok: {where}" if where else "ok: no configuration file, defaults and environment only")


def config_path(run: Invocation) -> None:
    """Print where the configuration file is, or where it is expected."""
    config = run.config()
    path = config.file or config.data_dir / "config.toml"
    if run.json:
        run.emit({"path": str(path), "exists": exists(path)})
    else:
        run.print(str(path))
        if not exists(path):
            run.say("it does not exist; create it with: dep2p config example > " + str(path))


def example_config(run: Invocation) -> None:
    """Print a file with every key, its meaning and its default."""
    text = example_toml()
    if run.json:
        run.emit({"toml": text})
    else:
        run.print(text.rstrip("\n"))


def list_variables(run: Invocation) -> None:
    """List every DEP2P_* variable and what it sets; other variables are ignored."""
    uses = {name: f"[{key.section}] {key.name}" for name, key in setting_variables().items()} | dict(RESERVED)
    uses |= {f"{start}*": "tests and benchmarks" for start in RESERVED_STARTS}
    if run.json:
        run.emit({"variables": uses})
    else:
        run.print(table(["VARIABLE", "USE"], list(uses.items())))


def register(app: typer.Typer) -> None:
    """Add the group ``config``."""
    sub = group(app, "config", "Show, check and explain the configuration.")
    command(
        sub,
        "show",
        examples=[("dep2p config show --origin", "each value with the flag, variable or file that set it")],
        notes="Flags override DEP2P_* variables, which override the file, which overrides the defaults.",
    )(show_config)
    command(
        sub,
        "check",
        examples=[
            ("dep2p config check ./config.toml", "before a restart"),
            ("dep2p config check --file-only ./config.toml", "on a build machine"),
        ],
    )(check_config)
    command(sub, "path", examples=[("dep2p config path", "the file that the daemon reads")])(config_path)
    command(sub, "example", examples=[("dep2p config example", "a commented file to start from")])(example_config)
    command(sub, "variables", examples=[("dep2p config variables", "each with its setting or purpose")])(list_variables)
