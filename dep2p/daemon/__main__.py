"""``python -m dep2p.daemon``: the daemon without the command line's other commands."""

import os
import sys
from typing import Final

from dep2p.base.concurrency.imports import import_at_once, raise_gc_threshold
from dep2p.base.files.standard_streams import fill_standard_streams
from dep2p.base.system.process import obey_stop_signals_as_init
from dep2p.config.daemon_options import OPTIONS, parse_daemon_options
from dep2p.config.loader import load_config
from dep2p.errors import ConfigError
from dep2p.errors.codes import ERRORS, EXIT_OK, EXIT_USAGE
lazy from dep2p.daemon.process import run_daemon

_USAGE: Final = f"usage: python -m dep2p.daemon [OPTION]...\noptions (see `dep2p help daemon`): {' '.join(OPTIONS)}"


def main(arguments: list[str] | None = None) -> int:
    """Run the daemon; returns its exit code."""
    import_at_once()
    obey_stop_signals_as_init()
    raise_gc_threshold()
    fill_standard_streams()
    words = sys.argv[1:] if arguments is None else arguments
    if "--help" in words or "-h" in words:
        print(_USAGE)
        return EXIT_OK
    try:
        data_dir, file, flags = parse_daemon_options(words)
    except ValueError as error:
        print(f"error: {error}\n{_USAGE}", file=sys.stderr)
        return EXIT_USAGE
    if data_dir is not None:
        flags["node.data_dir"] = data_dir
    try:
        config = load_config(flags=flags, environ=os.environ, config_file=file)
    except ConfigError as error:
        info = ERRORS[error.code]
        print(f"error: {info.title}\n  cause: {error}\n  try:   {info.what_to_try}", file=sys.stderr)
        print(f"  code:  {info.code} (dep2p errors show {info.code})", file=sys.stderr)
        return info.exit_code

    return run_daemon(config)


if __name__ == "__main__":
    sys.exit(main())
