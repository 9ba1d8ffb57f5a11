"""``dep2p trace sql``: a query over the views of a trace."""

from pathlib import Path
from typing import Annotated

import typer

from dep2p.cli.commands.trace.job_errors import job_errors
from dep2p.cli.commands.trace.request_options import request_options
from dep2p.cli.framework.command import Invocation, command
from dep2p.cli.framework.errors import CliError
from dep2p.cli.framework.render import table
from dep2p.errors.outside_text import printable
from dep2p.spark_analytics.request import AnalysisRequest


@request_options("since", "until", "master", "remote", "memory", "settle", "silver", "conf", "no_clocks", "verbose")
def sql(
    run: Invocation,
    /,
    query: Annotated[str, typer.Argument(description="Spark SQL, or a .sql file.", metavar="QUERY")],
    places: Annotated[
        list[str],
        typer.Argument(
            description="A pipeline's --out, a --silver table, or trace directories; also URLs.", metavar="DIR…"
        ),
    ],
    limit: Annotated[
        int, typer.Option("--limit", description="Print at most this many rows.", ge=1, le=1_000_000)
    ] = 1_000,
    **given: object,
) -> None:
    """Query traces with Spark SQL."""
    with job_errors():
        import tempfile

        from dep2p.spark_analytics.queries import cell_text, sql_of
        from dep2p.spark_analytics.sql_job import run_sql

        try:
            text = sql_of(query)
        except ValueError as error:
            raise CliError(str(error), "D1001") from None
        request = AnalysisRequest.parsed(places=places, out=Path(tempfile.gettempdir()), **given)
        found = run_sql(request, text, limit, lambda line: run.say(printable(line)))
    if run.json:
        keys = [f"{name}_{n + 1}" if name in found.columns[:n] else name for n, name in enumerate(found.columns)]
        for row in found.rows:
            run.emit(dict(zip(keys, row, strict=True)))
    elif found.columns:
        rows = [[printable(cell_text(value)) for value in row] for row in found.rows]
        right = [number for number, is_numeric in enumerate(found.is_numeric) if is_numeric]
        run.print(table([printable(column) for column in found.columns], rows, right=right))
    if found.count > limit:
        run.warn(f"these are the first {limit:,} of {found.count:,} rows: raise --limit to see more")


def register_sql(app: typer.Typer) -> None:
    """Add ``sql`` to the group ``trace``."""
    command(
        app,
        "sql",
        examples=[
            ("dep2p trace sql 'SELECT kind, count(*) FROM events GROUP BY kind' traces", "decodes the files first"),
            ("dep2p trace sql slow.sql report --since 2026-01-31", "reads a pipeline's table from that date on"),
            ("dep2p trace sql 'DESCRIBE deliveries' report", "the columns of a view"),
        ],
        notes="""
        The views are events, deliveries, mesh_links, requests and queue_messages (docs/reference/traces.md). Times are
        in UTC. With --json, each row is one object. Needs the extra spark (docs/howto/install.md).
        """,
    )(sql)
