"""`zbroker bridge`: reads the settings of one bridge or of a file of them, and runs each in a thread.

The main thread only waits for the bridges or for a signal. If a node runs this command as a service, the main thread
also writes lines to standard output, which tell the node whether each bridge moves messages or is waiting. At the end
it prints the totals. The exit status is 1 if a bridge has failed, dropped a message, or left work unfinished.
"""

from __future__ import annotations

import contextlib
import gc
import itertools
import math
import os
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import click

from zbroker.base.hidden_packages import show_packages
from zbroker.base.service_reports import NAME_VARIABLE, REPORTS_VARIABLE, Wait, encode_report
from zbroker.base.units import parse_servers
from zbroker.base.working_folder import working_folder
from zbroker.cli.errors import error_sentence
from zbroker.cli.help import SectionedCommand, epilog
from zbroker.cli.parsing import (
    DEFAULT_SERVERS,
    SECONDS,
    START,
    GroupName,
    ParsedText,
    TopicName,
    WholeNumber,
    client_options,
)
from zbroker.cli.terminal import log_to_stderr, print_error, print_info
from zbroker.formats.escapes import unescape
from zbroker.formats.times import now_ms, parse_time

if TYPE_CHECKING:
    from zbroker.data.bridge.endpoint import BridgeRun
    from zbroker.data.bridge.settings import BridgeSettings, End

GC_THRESHOLD = 50_000
"""Records make many tuples and no cycles. By default, Python would search them after every 700."""
CLOSING_S = 3.0
"""Time beyond --timeout in which a bridge commits and leaves its group."""


def _read_source(text: str) -> End:
    from zbroker.data.bridge.settings import parse_source

    return parse_source(text)


def _read_sink(text: str) -> End:
    from zbroker.data.bridge.settings import parse_sink

    return parse_sink(text)


def _read_partition(text: str) -> int | Literal["key"]:
    if text == "key":
        return "key"
    if not (text.isascii() and text.isdecimal()):
        raise ValueError(f"found {text!r}, expected a partition's number, or key")
    return int(text)


def _read_speed(text: str) -> float:
    with contextlib.suppress(ValueError):
        if 0 < float(text) < math.inf:
            return float(text)
    raise ValueError(f"found {text!r}, expected a factor above 0, such as 1, 0.5 or 10")


def _read_upsert(text: str) -> tuple[str, ...]:
    fields = tuple(field.strip() for field in text.split(","))
    if "" in fields or len(set(fields)) < len(fields):
        raise ValueError(f"found {text!r}, expected different fields with commas between them, such as _key,start")
    return fields


def _with_plain_upsert(args: list[str]) -> list[str]:
    """Gives `--upsert` its default value where it stands before SOURCE or SINK, which it would take for fields."""
    completed = list(args)
    for at, (argument, following) in enumerate(itertools.pairwise(args)):
        if argument == "--upsert" and following.startswith(("topic:", "sql:")):
            completed[at] = "--upsert=_key"
    return completed


class _Command(SectionedCommand):
    """Hides passwords in usage errors. Click would quote a database URL that stands in the wrong place as it is."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        try:
            return super().parse_args(ctx, _with_plain_upsert(args))
        except click.UsageError as problem:
            from zbroker.data.bridge.settings import without_passwords

            if (hidden := without_passwords(problem.format_message())) != problem.format_message():
                raise click.UsageError(hidden, ctx) from None
            raise


@click.command(
    cls=_Command,
    sections={
        "Reading a topic": ("--group", "--from", "--until", "--until-end", "--speed", "--on-diverged"),
        "Writing a topic": ("--partition", "--to-servers", "--to-key"),
        "ZeroMQ sockets": ("--bind", "--open", "--hwm", "--subscribe", "--last-values", "--newest"),
        "SQL databases": ("--table", "--upsert", "--flatten"),
        "Parquet files": ("--every", "--no-raw"),
        "Bad records": ("--errors-to", "--retry", "--skip-unreadable"),
    },
    epilog=epilog(
        "zbroker bridge sub:tcp://127.0.0.1:5556 topic:daq --subscribe temp",
        "zbroker bridge rep:tcp://0.0.0.0:5555 topic:camera --bind --open --hwm 8",
        "zbroker bridge topic:daq pub:tcp://127.0.0.1:5557 --bind --from earliest --speed 1",
        "zbroker bridge 'topic:sensors.*' 'topic:hall1.{topic}' --group uplink --to-key central.key",
        "zbroker bridge 'mqtt://127.0.0.1/plant/#' topic:readings",
        "zbroker bridge topic:averages sql:sqlite:///plant.db --table averages --group archive",
        "zbroker bridge 'topic:sensors.*' parquet:/mnt/nas/plant --group history",
        "zbroker bridge --config bridges.yaml",
    ),
)
@click.argument("source", type=ParsedText(_read_source), required=False)
@click.argument("sink", type=ParsedText(_read_sink), required=False)
@click.option(
    "--config",
    metavar="FILE",
    type=click.Path(readable=False, path_type=Path),
    help="Run the bridges of this YAML file, in place of SOURCE SINK.",
)
@click.option("--bind", is_flag=True, help="Bind the socket instead of connecting it.")
@click.option("--open", is_flag=True, help="Allow --bind to an address that other machines can reach.")
@click.option(
    "--hwm",
    metavar="N",
    type=WholeNumber(1, 2**31 - 1),
    help="Messages in ZeroMQ's queue for each peer. A source buffers as many again, with their times of arrival. Use a "
    "small number for large messages, such as camera frames.  [default: 1000; 32 for pub:]",
)
@click.option(
    "--subscribe",
    metavar="PREFIX",
    type=ParsedText(unescape),
    multiple=True,
    help=r"For sub: only messages that begin with this prefix. Can be repeated. Escapes: \t \n \0 \xNN.",
)
@click.option(
    "--partition",
    metavar="N|key",
    type=ParsedText(_read_partition),
    help="Store messages in this partition, or in the partition of their key.  [default: 0; key for MQTT]",
)
@click.option("--group", metavar="GROUP", type=GroupName(), help="Read as a member of this consumer group.")
@click.option(
    "--from",
    "start",
    metavar="WHERE",
    type=START,
    help="Where to start without a position: earliest, latest, an offset, a time, or how long ago, such as -1h. With "
    "--group, a sink of MQTT or ZeroMQ needs it once if the topic has records.  [default: earliest with --group, else "
    "latest]",
)
@click.option(
    "--until",
    metavar="TIME",
    type=ParsedText(lambda text: parse_time(text, now_ms())),
    help="Stop before the records of this time.",
)
@click.option(
    "--on-diverged",
    type=click.Choice(["stop", "newer", "earliest"]),
    help="For topic:, sql: and parquet: sinks, what to do if the source no longer matches what the sink has received, "
    "and the bridge cannot tell from which offset. Stop, continue at the first record that is newer than the sink's "
    "records, or read everything again.  [default: stop]",
)
@click.option("--until-end", is_flag=True, help="Stop at the end that the topic has now.")
@click.option(
    "--speed",
    metavar="FACTOR",
    type=ParsedText(_read_speed),
    help="Merge all topics and partitions by time, and keep the intervals between the records' timestamps, divided by "
    "FACTOR. A record that is older than the previous record of its partition is sent right after that record.",
)
@click.option(
    "--last-values",
    is_flag=True,
    help="For pub: send a new subscriber the latest message of each of its keys. Other subscribers of those keys get "
    "them again.",
)
@click.option(
    "--newest",
    is_flag=True,
    help="For pub: send a slow subscriber only the newest message. The subscriber has to set its RCVHWM to 1.",
)
@click.option(
    "--to-servers",
    metavar="HOST:PORT[,…]",
    type=ParsedText(lambda text: ",".join(map(str, parse_servers(text)))),
    help="Nodes of the cluster to copy to.  [default: those of --to-key, or the source's]",
)
@click.option("--to-key", metavar="FILE", help="The key file for that cluster; '' for none.  [default: --key]")
@click.option("--table", metavar="NAME", help="For sql: the table, which is created if it is missing.")
@click.option(
    "--upsert",
    metavar="[FIELD,…]",
    type=ParsedText(_read_upsert),
    is_flag=False,
    flag_value="_key",
    callback=lambda _ctx, _param, fields: fields or False,
    help="For sql: keep one row for each key, or for each combination of these fields, such as _key,start. "
    "A tombstone deletes the rows of its key.",
)
@click.option("--flatten", is_flag=True, help="For sql: give nested fields columns of their own, such as oven.celsius.")
@click.option(
    "--errors-to",
    metavar="TOPIC",
    type=TopicName(new=True),
    help="For sql: and topic: sinks, write what does not fit the table or the schema to this topic. "
    "By default, a sink topic: has _mqtt.refused.TOPIC, and a sink sql: that keeps running zbroker.refused.GROUP.",
)
@click.option(
    "--retry",
    is_flag=True,
    help="Only deliver the records that this bridge has set aside, once each, and end.",
)
@click.option(
    "--skip-unreadable",
    is_flag=True,
    help="Skip damaged or malformed records of the source, and count them as dropped. A parquet: sink always does.",
)
@click.option(
    "--every",
    metavar="TIME",
    type=SECONDS,
    help="For parquet: write a file for each partition so often.  [default: 1d; at most a quarter of the retention]",
)
@click.option("--no-raw", is_flag=True, help="For parquet: leave out the exact bytes, which a replay needs.")
@client_options
@click.pass_context
def bridge(ctx: click.Context, /, config: Path | None, **options: Any) -> None:
    """Connect a topic to sockets, a cluster, MQTT, SQL or Parquet.

    One of SOURCE and SINK is topic:NAME. The other is topic:NAME, mqtt://HOST/TOPIC, sql:URL, parquet:FOLDER or
    KIND:ADDRESS. KIND is the type of the bridge's own ZeroMQ socket, and ADDRESS begins with tcp:// or ipc://. In a
    message with several frames, the first frame is the record's key and the second is its value.

    \b
    source  its peer  while the cluster is down       if the bridge is killed
    rep:    REQ       the program waits for its OK    nothing with an OK is lost
    pull:   PUSH      a buffer, then send blocks      messages in flight are lost
    sub:    PUB       a buffer, then PUB drops them   messages are lost until it restarts
    mqtt:   a broker  the broker keeps them (QoS 1)   at least once (QoS 1)

    \b
    sink    its peer  while the peer is slow or down  if the bridge is killed, with --group
    req:    REP       waits, and sends again          at least once
    push:   PULL      waits                           queued ones may be lost, others repeated
    pub:    SUB       live: skips it; a replay waits  the same
    topic:  a cluster waits                           once and in order
    mqtt:   a broker  waits                           at least once
    sql:    database  waits                           one row for each record
    parquet: files    waits                           each record in one file

    The bridge runs until Ctrl-C or SIGTERM, and waits for nodes that are down. Its exit status is 0 if it has dropped
    nothing and left nothing unsent. Its last line is `zbroker: bridge ended: N messages, M dropped`. Dropped messages
    include records that retention deleted before they were read, MQTT messages that arrived at a full buffer before any
    node had answered, and messages that were not stored at the end, unless their sender will repeat them. The bridge
    never prints a password.

    A parquet: sink requires --group. With --no-raw, a file still has the column _raw_key if _key is ambiguous, because
    a key contains text that looks like an escaped byte.
    """
    bridges = read_settings(ctx, config, options)
    if any(_has_foreign_driver(settings.sink) for settings in bridges.values()):
        show_packages()
    if config is not None:
        ctx.with_resource(working_folder(config.absolute().parent))
    log_to_stderr()
    ctx.call_on_close(partial(gc.set_threshold, *gc.get_threshold()))
    gc.set_threshold(GC_THRESHOLD)
    ctx.exit(run_all(bridges, retry=ctx.params["retry"]))


def _has_foreign_driver(sink: End) -> bool:
    """Returns whether a sink is a database whose driver may need pandas or numpy."""
    return sink.kind == "sql" and not sink.address.startswith(("sqlite", "postgres"))


def read_settings(ctx: click.Context, config: Path | None, options: dict[str, Any]) -> dict[str, BridgeSettings]:
    """Returns the bridges of a command line by name. The only bridge of a command line has an empty name."""
    from zbroker.data.bridge.run import check_extras
    from zbroker.data.bridge.settings import BridgeSettings, OptionError, flag

    is_retry = options.pop("retry")
    # Absolute, since a file's bridges run in its folder.
    options["key"] = os.path.abspath(os.path.expanduser(key)) if (key := os.environ.get("ZBROKER_KEY")) else ""
    if config is not None:
        from zbroker.cli.config_files.bridge_file import SHARED, read_bridges

        for name in options.keys() - SHARED:
            if ctx.get_parameter_source(name) is click.core.ParameterSource.COMMANDLINE:
                what = name.upper() if name in ("source", "sink") else flag(name)
                raise click.UsageError(f"with --config, {what} belongs in the file")
        bridges = read_bridges(config, ctx, {name: options[name] for name in SHARED})
    elif options["sink"] is None:
        raise click.UsageError("name a SOURCE and a SINK, such as sub:tcp://127.0.0.1:5556 topic:daq, or --config FILE")
    else:
        try:
            bridges = {"": BridgeSettings(**options)}
        except OptionError as problem:
            raise click.UsageError(str(problem)) from None
    if is_retry:
        bridges = {name: each for name, each in bridges.items() if each.sink.kind in ("sql", "topic")}
        if not bridges:
            raise click.UsageError("--retry is for the sinks topic: and sql:, since only those set records aside")
    for settings in bridges.values():
        check_extras(settings)
        # A reader of a topic would end at its present end, while an archive has nothing more to wait for.
        if settings.source.kind == "topic" and (settings.until or 0) > now_ms():
            raise click.UsageError(f"--until is in the future; to read all that {settings.source} has, use --until-end")
    return bridges


def run_all(bridges: Mapping[str, BridgeSettings], *, retry: bool = False) -> int:
    """Runs bridges until all have ended or failed, or a signal comes. Returns the exit status."""
    from zbroker.base.heap import HeapKeeper
    from zbroker.data.bridge.endpoint import BridgeRun
    from zbroker.data.bridge.run import retry_bridge, run_bridge
    from zbroker.data.bridge.speed.pacing import paces_of
    from zbroker.data.bridge.supervisor import Supervisor

    jobs = {name: BridgeRun(settings, print_info, _printer(name, "warning")) for name, settings in bridges.items()}
    paces = paces_of(bridges)
    for name, job in jobs.items():
        job.pace = paces.get(name)
        job.name = name or os.environ.get(NAME_VARIABLE, "")
        job.is_watched = bool(os.environ.get(REPORTS_VARIABLE))
    reported: dict[str, tuple[int, Wait | None]] = {}
    supervisor = Supervisor(jobs, retry_bridge if retry else run_bridge, error_sentence, is_one_off=retry)
    heap = HeapKeeper()  # an outage can fill gigabytes with a camera's frames
    with contextlib.suppress(KeyboardInterrupt):
        supervisor.start()
        while not supervisor.over.wait(1.0):  # on Windows, Ctrl-C does not end a wait
            supervisor.on_tick(time.monotonic())
            _report_to_node(supervisor.jobs, reported)
            heap.on_tick()
    supervisor.stop()
    for name, job in supervisor.jobs.items():
        while job.is_ready and not supervisor.ended[name].wait(0.1):
            if time.monotonic() > job.deadline + CLOSING_S:
                job.unfinished = f"{job.settings.outside} did not answer within --timeout"
                break
    return _report(supervisor.jobs, dict(supervisor.failures))


def _report_to_node(jobs: Mapping[str, BridgeRun], reported: dict[str, tuple[int, Wait | None]]) -> None:
    """Tells the node that runs this process as a service what has changed since `reported`."""
    if not os.environ.get(REPORTS_VARIABLE):
        return
    for job in jobs.values():
        messages = job.messages
        wait = job.waits.longest(time.monotonic(), messages)
        if reported.get(job.name) != (messages, wait):
            messages_before, _ = reported.get(job.name, (0, None))
            reported[job.name] = (messages, wait)
            reads, writes = _topics_in_own_cluster(job.settings)
            group = job.settings.group or ""
            has_moved = messages > messages_before
            line = encode_report(job.name, has_moved=has_moved, wait=wait, group=group, reads=reads, writes=writes)
            with contextlib.suppress(OSError):
                os.write(1, line)


def _topics_in_own_cluster(settings: BridgeSettings) -> tuple[str, str]:
    """Returns the topics that a service's bridge reads and writes in its node's cluster. Either may be empty."""
    own = set(parse_servers(os.environ.get("ZBROKER_SERVERS") or DEFAULT_SERVERS))
    is_own = settings.servers is None or not own.isdisjoint(parse_servers(settings.servers))
    if settings.to_servers:
        writes_own = not own.isdisjoint(parse_servers(settings.to_servers))
    else:  # the file of --to-key may name another cluster
        writes_own = is_own and settings.to_key is None
    reads = settings.source.address if is_own and settings.source.kind == "topic" else ""
    return reads, settings.sink.address if writes_own and settings.sink.kind == "topic" else ""


def _report(jobs: Mapping[str, BridgeRun], failures: Mapping[str, Exception]) -> int:
    for name, job in jobs.items():
        if name in failures:
            if os.environ.get("ZBROKER_DEBUG", "") not in ("", "0"):
                import traceback

                traceback.print_exception(failures[name])
            _printer(name, "error")(error_sentence(failures[name]))
        elif job.unfinished:
            job.warn(job.unfinished)
    messages, dropped = sum(job.messages for job in jobs.values()), sum(job.dropped for job in jobs.values())
    if not failures or any(job.is_ready for job in jobs.values()):
        print_info(f"bridge ended: {messages} {'message' if messages == 1 else 'messages'}, {dropped} dropped")
    return int(bool(failures or dropped or any(job.unfinished for job in jobs.values())))


def _printer(name: str, kind: str) -> Callable[[str], None]:
    return lambda sentence: print_error(f"{name}: {sentence}" if name else sentence, kind)
