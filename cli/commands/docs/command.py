"""``dep2p docs``: the documents of this version, without a network."""

import os
import sys
from pathlib import Path
from typing import Annotated
lazy import threading
lazy import webbrowser
lazy from zipfile import ZipFile

import typer

from dep2p.base.system.process import has_screen
from dep2p.cli.framework.command import Invocation, command
from dep2p.cli.framework.errors import CliError
lazy from dep2p.cli.commands.docs.server import site_server


def docs(
    run: Invocation,
    port: Annotated[
        int, typer.Option("--port", description="The loopback port to listen on; 0 picks a free one.", ge=0, le=65_535)
    ] = 0,
    no_open: Annotated[bool, typer.Option("--no-open", description="Only print the address.")] = False,
) -> None:
    """Read and search the tutorial, the how-tos and the reference in a browser. Press Ctrl-C to stop."""
    archive = Path(__file__).with_name("site.zip")
    if not archive.exists():
        raise CliError(
            "this installation does not include the built documentation",
            "D6024",
            tries=("make docs   (in the checkout)",),
        )
    with ZipFile(archive) as site, site_server(site, port) as server:
        url = f"http://127.0.0.1:{server.server_port}/"
        if run.json:
            run.emit({"url": url})
        else:
            run.print(url)
            run.say("serving the documentation; press Ctrl-C to stop")
        if not no_open and sys.stdout.isatty() and has_screen(os.environ):
            threading.Thread(target=webbrowser.open, args=(url,), daemon=True).start()  # some browsers block
        server.serve_forever()


def register(app: typer.Typer) -> None:
    """Add ``docs``."""
    command(app, "docs", examples=[("dep2p docs", "opens a browser")])(docs)
