"""Starts ``dep2p daemon`` without Typer, which would stay in the daemon: 2 MB.

Typer shows the help and the errors, and takes the command lines with options of ``dep2p`` itself, such as ``--json``.
"""

import os
from collections.abc import Sequence
from typing import Final

from dep2p.base.concurrency.imports import deferred_modules, lasting_objects
from dep2p.config.daemon_options import parse_daemon_options
from dep2p.config.loader import Config
from dep2p.config.target import TargetArguments, find_daemon
from dep2p.errors import ConfigError
from dep2p.errors.codes import EXIT_INTERRUPTED

_RARELY_USED: Final = ("ssl", "bz2", "lzma")
"""trio and shutil import these: 1.4 MB. A listener with TLS loads ssl at its start."""


def daemon_config(args: Sequence[str]) -> Config | None:
    """Return the configuration for ``[--data-dir DIR] daemon [OPTION]...``; None for other or invalid arguments."""
    at = 2 if args[0] == "--data-dir" else 1 if args[0].startswith("--data-dir=") else 0
    if list(args[at : at + 1]) != ["daemon"]:
        return None
    try:
        data_dir, file, flags = parse_daemon_options([*args[:at], *args[at + 1 :]])
        return find_daemon(TargetArguments(data_dir=data_dir), os.environ, flags=flags, config_file=file).config
    except ValueError, ConfigError, OSError:
        return None


def start_daemon(config: Config) -> int:
    """Run the daemon; return its exit code."""
    try:
        with lasting_objects(), deferred_modules(*_RARELY_USED):
            from dep2p.daemon.process import run_daemon
        return run_daemon(config)
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED
    except Exception as error:
        from dep2p.cli.framework.errors import describe, show

        failure = describe(error)
        show(failure, json=False)
        return failure.exit_code
