"""``dep2p queue land`` keeps a queue in a Delta table, and ``dep2p queue forget-job`` ends the watch over a job."""

import contextlib
import os
import re
import time
from collections.abc import Generator
from functools import partial
from typing import Annotated, Final

import typer

from dep2p.base.loading.distributions import extra_advice
from dep2p.cli.commands.queue.options import QueueArgument, QueueTarget, with_target, with_target_to_use
from dep2p.cli.framework.command import Invocation, command
from dep2p.cli.framework.errors import CliError
from dep2p.cli.framework.quantities import parse_history_seconds, time_option
from dep2p.cli.framework.resolve import resolve_peer
from dep2p.errors import ConfigError, Dep2pError
from dep2p.errors.outside_text import printable
lazy from dep2p.cli.commands.trace.job_errors import job_errors
lazy from dep2p.client import Client
lazy from dep2p.client.queues.calls import BrokerCalls
lazy from dep2p.client.transport import Transport
lazy from dep2p.protocols.queues.admin import DescribeQueue
lazy from dep2p.protocols.queues.hosts import chosen_host
lazy from dep2p.protocols.queues.job_positions import JOB_TIMEOUT_MS
lazy from dep2p.protocols.queues.operations.offsets import FindOffsets
lazy from dep2p.spark.landing.job import LandedBatch
lazy from dep2p.spark.options import StreamReadOptions, parse_options
lazy from dep2p.spark_analytics.request import AnalysisRequest
lazy from dep2p.traces.places import PlaceError

_BATCH_ROWS: Final = 1_000_000
_CONNECTOR_ERROR: Final = r"dep2p\.[\w.]{1,200}Error: (.*)"
"""Spark passes on the errors of its Python workers as the texts of tracebacks."""


@with_target_to_use
def land(
    run: Invocation,
    queue: QueueArgument,
    place: Annotated[
        str, typer.Argument(description="The table: a directory, or s3://BUCKET/PREFIX.", metavar="TABLE")
    ],
    at: QueueTarget,
    schema: Annotated[
        str, typer.Option("--schema", description="The fields of JSON bodies, or the type of bare ones.", metavar="DDL")
    ] = "string",
    lenient: Annotated[
        bool,
        typer.Option(
            "--lenient", description="Match names in any case, convert all spellings, and let --schema gain fields."
        ),
    ] = False,
    once: Annotated[bool, typer.Option("--once", description="End when the stored messages are in the table.")] = False,
    every: Annotated[
        float, time_option("--every", help="The time between commits; with --once, between your runs.", max=30 * 86_400)
    ] = 30.0,
    since: Annotated[
        str | None,
        typer.Option("--since", description="Begin a new table with messages of this age.", metavar="DURATION"),
    ] = None,
    name: Annotated[
        str | None, typer.Option("--name", description="The job's name; by default the table's.", metavar="NAME")
    ] = None,
    mqtt_topics: Annotated[bool, typer.Option("--mqtt-topics", description="Store topics in MQTT's spelling.")] = False,
    accept_loss: Annotated[
        bool, typer.Option("--accept-loss", description="Go on if unread messages are gone.")
    ] = False,
    master: Annotated[
        str | None, typer.Option("--master", description="Spark's master: local[2], spark://host:7077, …")
    ] = None,
    memory: Annotated[
        str, typer.Option("--memory", description="The heap size of the local JVM.", metavar="SIZE")
    ] = "1g",
    conf: Annotated[
        list[str] | None, typer.Option("--conf", description="A Spark setting (may be repeated).", metavar="KEY=VALUE")
    ] = None,
    verbose: Annotated[bool, typer.Option("--verbose", description="Show Spark's own log.")] = False,
) -> None:
    """Keep a queue's messages in a Delta Lake table, each exactly once, until stopped."""
    source = _connection_options(run, at, queue) | {
        "groupId": name or re.sub(r"[^A-Za-z0-9_.-]", "_", os.path.basename(os.path.abspath(place)))[:64],
        "groupTimeoutMs": JOB_TIMEOUT_MS + round(2_000 * every),
        "maxOffsetsPerTrigger": _BATCH_ROWS,
        "mqttTopics": mqtt_topics,
        "failOnDataLoss": not accept_loss,
    }
    if since is None:
        source["startingOffsets"] = "earliest"
    else:
        source["startingTimestamp"] = max(0, round(1_000 * (time.time() - parse_history_seconds(since, "--since"))))
    with job_errors(), _landing_errors(place):
        parse_options(StreamReadOptions, source)  # before the JVM starts
        from dep2p.spark.landing import job
        from dep2p.spark.landing.table import ReadingsTable
        from dep2p.spark_analytics.launch import spark_job

        request = AnalysisRequest(places=(), master=master, memory=memory, conf=conf or (), verbose=verbose)
        table = ReadingsTable(place)
        if at.peer is not None or not job.finds_queue(source, table):
            source |= _broker_of(run, at, queue)
        # The session's type is unknown where `make check` runs without pyspark.
        with spark_job(request, f"dep2p queue land {queue}", run.say) as spark, _landing_errors(place):  # pyright: ignore[reportUnknownVariableType]
            run.say(printable(f"landing {queue} in {table.place} as the job {source['groupId']}"))
            job.land(spark, source, table, schema, None if once else every, partial(_show, run), is_lenient=lenient)  # pyright: ignore[reportUnknownArgumentType]
    run.say("the table is up to date")


def _show(run: Invocation, batch: "LandedBatch") -> None:
    if run.json:
        run.emit(batch)
    else:
        counts = f"{batch.rows:,} rows in {batch.duration_s:.1f} s, {batch.malformed:,} malformed"
        run.print(f"version {batch.version}: {counts}, {batch.behind:,} messages behind")


@contextlib.contextmanager
def _landing_errors(place: str) -> Generator[None]:
    try:
        yield
    except (ConfigError, PlaceError) as error:
        raise CliError(str(error).replace("the option groupId", "--name"), "D1001") from None
    except CliError, Dep2pError, BrokenPipeError:
        raise
    except ImportError as error:
        text = f"this command needs {error.name or 'a library'}, which is not installed"
        raise CliError(text, "D7002", tries=(extra_advice("spark"),)) from None
    except OSError as error:
        tries = ("check its disk and permissions, or the bucket and the AWS_… variables; then start the job again",)
        raise CliError(f"cannot use the table {place}", "D7004", cause=str(error), tries=tries) from None
    except Exception as error:
        if not (texts := re.findall(_CONNECTOR_ERROR, str(error))):
            raise
        text = texts[-1].replace("set failOnDataLoss to false", "add --accept-loss")
        tries = ("the table has every batch that was shown: remove the cause, and start the job again",)
        raise CliError(text.replace("a new checkpoint", "a new table"), "D7004", tries=tries) from None


def _broker_of(run: Invocation, at: QueueTarget, queue: str) -> dict[str, str]:
    """Return the realm and the peer of a queue that exists, as far as calls need them."""

    async def find_host(client: "Client") -> str | None:
        await (await at.queues(client)).info(queue)
        if at.peer is not None:
            return ",".join([await resolve_peer(client, each) for each in at.peer.split(",")])
        if (hosts := await at.hosts(client)) and not (found := chosen_host(queue, hosts)).is_here:
            return found.host
        return None

    broker = {"realm": at.realm, "peer": run.with_calls(find_host)}
    return {name: value for name, value in broker.items() if value is not None}


def _connection_options(run: Invocation, at: QueueTarget, queue: str) -> dict[str, object]:
    """Return the connector's options for the daemon. Executors have neither our environment nor contexts."""
    target = run.target()
    if target.member is not None:
        raise CliError("Spark cannot use the context of a member", "D1001", tries=("name that member with --peer",))
    options: dict[str, str | None] = {"queue": queue, "realm": at.realm}
    if target.socket is not None:
        options["socket"] = os.path.abspath(target.socket)
    else:
        options |= {"tcp": target.tcp, "token": target.token}
        options |= {"fingerprint": target.fingerprint or None, "caFile": target.ca_file or None}
    return {name: value for name, value in options.items() if value is not None}


@with_target
def forget_job(
    run: Invocation,
    queue: QueueArgument,
    name: Annotated[str, typer.Argument(description="The job's name, as `queue info` shows it.", metavar="JOB")],
    at: QueueTarget,
) -> None:
    """Stop watching a Spark job that has ended for good. Its table or checkpoint is not touched."""
    broker = _broker_of(run, at, queue)

    async def forget(transport: "Transport") -> None:
        calls = BrokerCalls(transport, broker)
        found = await calls.operate(DescribeQueue(queue=queue))
        if name not in (names := [each.name for each in found.readers]):
            raise CliError(f"the queue {queue} has no job {name!r}: it has {', '.join(names) or 'none'}", "D1001")
        for partition in range(found.options.partitions):
            await calls.operate(FindOffsets(queue=queue, partition=partition, reader=name, forget_reader=True))

    run.with_transport(forget)
    if run.json:
        run.emit({"queue": queue, "job": name})
    else:
        run.say(f"the job {name} is forgotten")


def register_land(queue: typer.Typer) -> None:
    """Add the commands to the ``queue`` group."""
    command(
        queue,
        "land",
        examples=[
            ("dep2p queue land readings lake --realm team --schema 'celsius double'", ""),
            ("dep2p queue land readings s3://farm/lake --realm team --once --every 1d", "from a nightly timer"),
        ],
        notes="The table has the job's position, so the job can resume on any machine (docs/howto/spark.md). Needs "
        "Spark 4.3, which the extra spark has (docs/howto/install.md).",
    )(land)
    command(queue, "forget-job", examples=[("dep2p queue forget-job readings lake --realm team", "")])(forget_job)
