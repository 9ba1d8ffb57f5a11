"""Reads the usual command lines of ``dep2p daemon`` without Typer, which would stay in the daemon: 2 MB.

Typer gets all others, and those with an error. tests/cli/test_daemon_start.py holds that both read alike.
"""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from dep2p.concurrency.imports import deferred_modules, lasting_objects
from dep2p.config.loader import Config
from dep2p.config.target import TargetArguments, find_daemon
from dep2p.error_codes import EXIT_INTERRUPTED
from dep2p.errors import ConfigError

_LISTS: Final = {"--listen": "node.listen", "--advertise": "node.advertise", "--bootstrap": "node.bootstrap"}
_TEXTS: Final = {"--log-level": "log.level", "--log-format": "log.format"}
_RARELY_USED: Final = ("ssl", "bz2", "lzma")
"""trio and shutil import these: 1.4 MB. A listener with TLS loads ssl at its start."""


def daemon_config(args: Sequence[str]) -> Config | None:
    """Return the configuration for ``[--data-dir DIR] daemon [--OPTION VALUE]...``; None for other arguments."""
    words = list(args)
    at = 2 if words[:1] == ["--data-dir"] else 0
    if words[at : at + 1] != ["daemon"] or len(words) % 2 == 0:
        return None
    del words[at]
    data_dir = file = None
    settings: dict[str, object] = {}
    texts: dict[str, str] = {}
    lists: dict[str, list[str]] = {}
    for option, value in zip(words[::2], words[1::2], strict=True):
        key, equals, setting = value.partition("=")
        if option == "--data-dir" and value.strip():
            data_dir = os.path.expanduser(value)
        elif option == "--config":
            file = Path(value)
        elif option == "--set" and equals and "." in key:
            settings[key.strip()] = setting
        elif option in _TEXTS:
            texts[_TEXTS[option]] = value
        elif option in _LISTS:
            lists.setdefault(_LISTS[option], []).append(value)
        else:
            return None
    try:
        flags = {**settings, **texts, **lists}
        return find_daemon(TargetArguments(data_dir=data_dir), os.environ, flags=flags, config_file=file).config
    except (ConfigError, OSError):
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
