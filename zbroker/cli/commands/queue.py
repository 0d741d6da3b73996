"""`zbroker queue`: declares, lists, describes, purges and deletes queues, and lists, redrives and discards jobs."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import TYPE_CHECKING, Any

import click

from zbroker.base.text import command_line
from zbroker.cli.errors import CommandGroup
from zbroker.cli.formatting import align_facts, format_count, format_known, format_timestamp
from zbroker.cli.help import epilog
from zbroker.cli.parsing import (
    ParsedText,
    QueueName,
    TopicName,
    WholeNumber,
    client_options,
    json_option,
    with_admin,
    yes_option,
)
from zbroker.cli.terminal import (
    confirm,
    log_to_stderr,
    print_error,
    print_info,
    print_json,
    print_json_line,
    print_list,
    print_table,
)
from zbroker.errors import InvalidSetting, ZBrokerError

if TYPE_CHECKING:
    from zbroker.client.admin.admin import Admin
    from zbroker.client.admin.batch_client import BatchClient
    from zbroker.client.records import JobDescription, QueueDescription, Record
    from zbroker.protocol.batch import PayloadRecord


JobLocation = tuple[str, int, int]
"""A job's topic, partition and offset."""

SHOWN_BYTES = 40
"""Of a key or a value in a table."""
READ_BYTES = 64 << 10

_COUNTS = ("workers", "waiting", "delayed", "leased", "dead", "lost")
_JOB_LOCATION = re.compile(r"([^/]+)/([0-9]{1,9})/([0-9]{1,18})")


def _read_setting(text: str) -> tuple[str, str]:
    from zbroker.shared.queue_settings import settings_to_send

    name, equals, value = text.partition("=")
    if not equals:
        raise ValueError(f"found {text!r}, expected KEY=VALUE, such as attempts=3")
    name, value = name.strip().replace("-", "_"), value.strip()
    try:
        settings_to_send({name: value})
    except InvalidSetting as problem:
        raise ValueError(str(problem)) from None
    return name, value


def _read_job_location(text: str) -> JobLocation:
    if not (found := _JOB_LOCATION.fullmatch(text)):
        raise ValueError(f"found {text!r}, expected TOPIC/PARTITION/OFFSET, such as photos/0/17")
    return found[1], int(found[2]), int(found[3])


set_option = click.option(
    "--set",
    "pairs",
    metavar="KEY=VALUE",
    type=ParsedText(_read_setting),
    multiple=True,
    help="A setting of the queue, such as attempts=3. Can be repeated.",
)
_queue_argument = click.argument("name", metavar="QUEUE", type=QueueName())
_jobs_argument = click.argument("places", metavar="[JOB]...", nargs=-1, type=ParsedText(_read_job_location))
_all_option = click.option("--all", "every", is_flag=True, help="All dead jobs.")


@click.group(cls=CommandGroup, epilog=epilog("zbroker queue declare resize photos --set attempts=3"))
def queue() -> None:
    """Manage work queues and their dead jobs."""


class _DeclareCommand(click.Command):
    """Adds the queue settings to the help. They are imported only then, which keeps other help pages fast."""

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        from zbroker.shared.queue_settings import SETTINGS, QueueSettings

        super().format_options(ctx, formatter)
        defaults = QueueSettings().to_strings()
        with formatter.section("Settings, with their defaults"):
            formatter.write_dl([(f"{name}={defaults[name]}", SETTINGS[name].description) for name in SETTINGS])


@queue.command(
    cls=_DeclareCommand, epilog=epilog("zbroker queue declare resize photos --set attempts=3 --set order=key")
)
@_queue_argument
@click.argument("topics", metavar="[TOPIC]...", nargs=-1, type=TopicName())
@set_option
@json_option
@with_admin
def declare(
    admin: Admin, name: str, topics: tuple[str, ...], pairs: tuple[tuple[str, str], ...], as_json: bool
) -> None:
    """Create a queue, add topics to it, or change its settings.

    Settings that you omit stay unchanged.
    """
    log_to_stderr()
    found = admin.declare_queue(name, *topics, **dict(pairs))
    if as_json:
        print_json(found)
    print_info(f"declared queue {name} on {', '.join(found.topics) or 'no topic yet'}")


@queue.command("list", epilog=epilog("zbroker queue list"))
@json_option
@with_admin
def list_queues(admin: Admin, as_json: bool) -> None:
    """List queues.

    On a terminal, this prints a table. In a pipe, it prints only the names, one per line.
    """
    print_list(
        admin.queues(),
        as_json,
        ["queue", "topics", *_COUNTS],
        lambda one: [one.name, ",".join(one.topics), *(_shown(one, count) for count in _COUNTS)],
        numbers=_COUNTS,
        empty="there are no queues yet; `zbroker queue declare QUEUE TOPIC` creates one",
    )


@queue.command(
    epilog=epilog(
        "zbroker queue describe resize", "zbroker queue describe resize --max-waiting 1000 --max-dead 0 > /dev/null"
    )
)
@_queue_argument
@click.option("--max-waiting", metavar="N", type=WholeNumber(0), help="Exit with status 1 if more jobs are waiting.")
@click.option("--max-dead", metavar="N", type=WholeNumber(0), help="Exit with status 1 if more jobs are dead.")
@json_option
@with_admin
def describe(admin: Admin, name: str, max_waiting: int | None, max_dead: int | None, as_json: bool) -> None:
    """Show a queue's settings, and count its jobs."""
    found = admin.describe_queue(name)
    if as_json:
        print_json(found)
    else:
        facts = [
            ("queue", found.name),
            ("topics", ", ".join(found.topics) or "none"),
            ("settings", " ".join(f"{setting}={value}" for setting, value in found.settings.items())),
            ("coordinator", found.coordinator),
            *((count, _shown(found, count)) for count in _COUNTS),
        ]
        click.echo("\n".join(align_facts(facts)))
    if excess := list(_excess(found, max_waiting, max_dead)):
        raise click.ClickException(f"queue {name} has {'; and '.join(excess)}")


def _shown(found: QueueDescription, count: str) -> str:
    return f"{'at least ' * (found.incomplete and count == 'waiting')}{getattr(found, count):,}"


def _excess(found: QueueDescription, max_waiting: int | None, max_dead: int | None) -> Iterator[str]:
    if max_waiting is not None and found.waiting > max_waiting:
        workers = format_count(found.workers, "worker")
        yield f"{format_count(found.waiting, 'waiting job')}, more than {max_waiting:,}, with {workers}"
    elif max_waiting is not None and found.incomplete:
        command = command_line("cluster status")
        yield f"a partition without a leader that answers, so its waiting jobs cannot be counted: see `{command}`"
    if max_dead is not None and found.dead > max_dead:
        command = command_line("queue jobs", found.name)
        yield f"{format_count(found.dead, 'dead job')}, more than {max_dead:,}: see `{command}`"


@queue.command(epilog=epilog("zbroker queue jobs resize", "zbroker queue jobs resize --state delayed --json"))
@_queue_argument
@click.option(
    "--state",
    type=click.Choice(["dead", "delayed", "leased"]),
    default="dead",
    show_default=True,
    help="The state of the jobs to list.",
)
@click.option(
    "--limit",
    metavar="N",
    type=WholeNumber(1),
    default=1000,
    show_default=True,
    help="The maximum number of jobs to list.",
)
@json_option
@client_options
def jobs(name: str, state: str, limit: int, as_json: bool, servers: str, timeout: float) -> None:
    """List a queue's dead, delayed or leased jobs.

    The table shows the beginning of each key and value. --json prints one object per line, with the whole record.

    Waiting jobs are not listed; `zbroker queue describe` counts them. A new job with a delay also counts as waiting,
    until a worker's request reaches it.
    """
    from zbroker.client.admin.batch_client import BatchClient

    rows = []
    with BatchClient(servers, timeout) as client:
        found = client.jobs(name, state, limit + 1)
        for job, record in _with_records(client, found[:limit]):
            if as_json:
                print_json_line(_as_json(job, record))
                continue
            key, value = (_beginning(record.key), _beginning(record.value)) if record else ("?", "?")
            last = {"dead": job.error, "leased": job.worker or "-"}.get(state, format_known(job.due, format_timestamp))
            rows.append([f"{job.topic}/{job.partition}/{job.offset}", str(job.attempts), key, value, last])
    if rows:
        title = {"dead": "error", "leased": "worker", "delayed": "due"}[state]
        print_table(["job", "attempts", "key", "value", title], rows, numbers=["attempts"])
    if not found and not as_json:
        print_info(f"queue {name} has no {state} jobs")
    elif len(found) > limit:
        print_info(f"there are more than {format_count(limit, f'{state} job')}; --limit lists more")


def _with_records(
    client: BatchClient, found: Sequence[JobDescription]
) -> Iterator[tuple[JobDescription, Record | PayloadRecord | None]]:
    """Each job with its record, or with None and a warning. Jobs come by offset, so each batch is read once."""
    topics = {topic.name: topic for topic in client.metadata().topics} if found else {}
    for (topic, partition), some in groupby(found, lambda job: (job.topic, job.partition)):
        records: dict[int, PayloadRecord] = {}
        end, why, is_down = 0, "it was removed", topic not in topics
        for job in some:
            if job.record is not None:
                yield job, job.record
                continue
            try:
                if job.offset >= end and not is_down:
                    reply, batches = client.read(topics[topic], partition, job.offset, size=READ_BYTES)
                    parts = (part for batch in batches for part in batch.slices(job.offset))
                    records = {at: one for part in parts for at, one in zip(*part, strict=True)}
                    end, why = reply.next_offset, "it was removed"
            except ZBrokerError as error:
                why, is_down = str(error), error.retriable  # or each job would wait as long again
            if job.offset not in records:
                print_error(f"the record of {topic}/{partition}/{job.offset} cannot be read: {why}", kind="warning")
            yield job, records.get(job.offset)


def _as_json(job: JobDescription, record: Record | PayloadRecord | None) -> dict[str, Any]:
    """A record that cannot be read has no fields, since a null would be a tombstone."""
    from msgspec.structs import asdict

    from zbroker.formats.record_json import to_text

    facts = asdict(job)
    del facts["record"]
    if record is None:
        return facts
    headers = [(name, to_text(value)) for name, value in record.headers]
    return facts | {"key": to_text(record.key), "value": to_text(record.value), "headers": headers}


def _beginning(data: bytes | None) -> str:
    if data is None:
        return "-"
    text = data[:SHOWN_BYTES].decode(errors="backslashreplace")
    return f"{text}…" if len(data) > SHOWN_BYTES else text


@queue.command(epilog=epilog("zbroker queue redrive resize photos/0/17", "zbroker queue redrive resize --all"))
@_queue_argument
@_jobs_argument
@_all_option
@with_admin
def redrive(admin: Admin, name: str, places: tuple[JobLocation, ...], every: bool) -> None:
    """Requeue dead jobs, and reset their attempts.

    A JOB is TOPIC/PARTITION/OFFSET, as `zbroker queue jobs` shows it. The exit status is 1 if a job was not dead.
    With order=key, the job runs after the later jobs of its key.
    """
    chosen = _choose(places, every)
    why_not = f"not dead; see `{command_line('queue jobs', name)}`"
    _report(name, admin.redrive(name, chosen), chosen, "redriven", why_not)


@queue.command(epilog=epilog("zbroker queue discard resize photos/0/17", "zbroker queue discard resize --all --yes"))
@_queue_argument
@_jobs_argument
@_all_option
@yes_option
@with_admin
def discard(admin: Admin, name: str, places: tuple[JobLocation, ...], every: bool, yes: bool) -> None:
    """Discard waiting, delayed or dead jobs without running them.

    A JOB is TOPIC/PARTITION/OFFSET, as `zbroker queue jobs` shows it. For a waiting job, `zbroker consume` with --json
    shows the numbers. The exit status is 1 if a job is leased to a worker, is finished, or does not exist. The records
    stay in their topics. On a terminal, the command asks first.
    """
    chosen = _choose(places, every)
    what = "all dead jobs" if chosen is None else format_count(len(chosen), "job")
    confirm(lambda: f"discard {what} of queue {name}? This cannot be undone", yes=yes)
    leased = command_line("queue jobs", name, state="leased")
    why_not = f"finished, unknown or leased to a worker; `{leased}` lists the leased jobs"
    _report(name, admin.discard(name, chosen), chosen, "discarded", why_not)


def _choose(places: tuple[JobLocation, ...], every: bool) -> list[JobLocation] | None:
    if bool(places) == every:
        raise click.UsageError("give either jobs, such as photos/0/17, or --all")
    return None if every else list(dict.fromkeys(places))


def _report(name: str, count: int, chosen: list[JobLocation] | None, done: str, why_not: str) -> None:
    if chosen is not None and count < len(chosen):
        raise click.ClickException(
            f"queue {name}: {count:,} of {format_count(len(chosen), 'job')} {done}, since {len(chosen) - count:,} "
            f"{'was' if len(chosen) - count == 1 else 'were'} {why_not}"
        )
    print_info(f"queue {name}: {format_count(count, 'job')} {done}")


@queue.command(epilog=epilog("zbroker queue purge resize --yes"))
@_queue_argument
@yes_option
@with_admin
def purge(admin: Admin, name: str, yes: bool) -> None:
    """Drop all waiting and delayed jobs without running them.

    Leased and dead jobs stay, and so do jobs that are sent after the purge or lie behind an open transaction. The
    records stay in their topics. On a terminal, the command asks first.
    """
    confirm(lambda: f"drop all waiting and delayed jobs of queue {name}? This cannot be undone", yes=yes)
    print_info(f"queue {name}: {format_count(admin.purge_queue(name), 'job')} dropped")


@queue.command(epilog=epilog("zbroker queue remove-topic resize scans --yes"))
@_queue_argument
@click.argument("topics", metavar="TOPIC...", nargs=-1, required=True, type=TopicName())
@yes_option
@with_admin
def remove_topic(admin: Admin, name: str, topics: tuple[str, ...], yes: bool) -> None:
    """Remove topics from a queue.

    The queue forgets their jobs, finished or not. The topics and their records stay. A worker that is started with one
    of these topics adds it again, and its records are then jobs again. On a terminal, the command asks first.
    """
    listed = ", ".join(topics)
    confirm(lambda: f"take {listed} out of queue {name}? It forgets which jobs are finished, delayed and dead", yes=yes)
    left = admin.remove_from_queue(name, *topics).topics
    print_info(f"took {listed} out of queue {name}, which now has {', '.join(left) or 'no topic'}")


@queue.command(epilog=epilog("zbroker queue delete resize --yes"))
@_queue_argument
@yes_option
@with_admin
def delete(admin: Admin, name: str, yes: bool) -> None:
    """Delete a queue and its jobs.

    Its topics and their records stay, and its workers end with an error. On a terminal, the command asks first.
    """
    confirm(lambda: f"delete queue {name}? It forgets which jobs are finished, delayed and dead", yes=yes)
    admin.delete_queue(name)
    print_info(f"deleted queue {name}")
