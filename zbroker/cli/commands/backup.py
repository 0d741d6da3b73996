"""`zbroker backup` and `zbroker restore`: run a backup or a restore, and say what it did."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import click

from zbroker.base.text import command_line
from zbroker.cli.formatting import format_count, format_size, format_timestamp
from zbroker.cli.help import epilog
from zbroker.cli.parsing import LocalPath, WholeNumber, client_options, connection_options, json_option, yes_option
from zbroker.cli.terminal import Interrupted, confirm, print_error, print_info, print_json, progress_bar
from zbroker.errors import TopicExists, UnknownTopic

if TYPE_CHECKING:
    from zbroker.backup import BackupReport, RestoreReport

_folder_argument = click.argument("folder", metavar="DIR", type=LocalPath(file_okay=False))
_topic_option = click.option(
    "--topic",
    "topics",
    metavar="TOPIC",
    multiple=True,
    help="Only this topic, or topics that match a pattern, such as 'sensors.*'. Can be repeated.",
)


@click.command(
    epilog=epilog(
        "zbroker backup /mnt/backup/lab",
        "zbroker backup /mnt/backup/lab --topic sales --topic 'sensors.*'",
        "zbroker backup /mnt/backup/lab --prune --yes",
    )
)
@_folder_argument
@_topic_option
@click.option("--prune", is_flag=True, help="Delete from DIR what the cluster has deleted, expired or compacted away.")
@click.option("--take-over", is_flag=True, help="Continue in the DIR of the cluster that this one was restored from.")
@yes_option
@json_option
@client_options
def backup(
    folder: Path, topics: tuple[str, ...], prune: bool, take_over: bool, yes: bool, as_json: bool, servers: str,
    timeout: float,
) -> None:  # fmt: skip
    """Back up a running cluster to a folder.

    DIR gets all records, topics, group offsets, queues and stream apps. If an administrator runs the backup, it
    includes the users. Later runs are incremental. After an interruption, everything saved so far can be restored, and
    the next run continues. With --prune, the command asks first on a terminal.

    Each run verifies a share of the files in DIR, and saves a damaged file again while the cluster has its records. The
    exit status is 1 if something could not be saved, or a file stays damaged. `zbroker restore DIR --dry-run` verifies
    all files.
    """
    from zbroker.backup import backup as save

    question = f"delete from {folder} what the cluster has deleted? This may be the last copy"
    confirm(lambda: question, yes=yes or not prune or not folder.exists())
    try:
        with _copy_progress("partition") as progress:
            report = save(servers, folder, topics, prune=prune, take_over=take_over, timeout=timeout, progress=progress)
    except KeyboardInterrupt:
        raise Interrupted(f"{folder} keeps what was saved so far, and the next run continues") from None
    if as_json:
        print_json(report)
    _print_backup(folder, report)
    if report.problems or report.damaged:
        raise SystemExit(1)


def _apps_and_users(report: BackupReport | RestoreReport) -> str:
    counts = (report.queues, "queue"), (len(report.apps), "stream app"), (report.users, "user")
    return "".join(f", {format_count(count, noun)}" for count, noun in counts if count)


def _print_backup(folder: Path, report: BackupReport) -> None:
    for sentence in report.notes:
        print_info(sentence)
    for sentence in report.warnings:
        print_error(sentence, "warning")
    for sentence in report.problems:
        print_error(sentence)
    print_info(
        f"saved {format_count(report.topics, 'topic')}{_apps_and_users(report)} and "
        f"{format_count(report.groups, 'group')} in {folder}: "
        f"{format_count(report.new_records, 'new record')}, {report.records:,} in all"
    )
    if report.removed_bytes:
        print_info(
            f"{format_size(report.removed_bytes)} in this backup no longer exist in the cluster; --prune "
            "deletes them here too"
        )
    for sentence in report.damaged:
        print_error(sentence)
    if report.damaged:
        print_error(
            f"{folder} is damaged; put these files back from a copy, or back up to a new folder, which gets only "
            "what the cluster still has"
        )


@click.command(
    epilog=epilog(
        "zbroker restore /mnt/backup/lab --dry-run",
        "zbroker restore /mnt/backup/lab",
        "zbroker restore /mnt/backup/lab --topic sales",
    )
)
@_folder_argument
@_topic_option
@click.option(
    "--removed",
    is_flag=True,
    help="Also restore what the cluster had deleted before the last backup: expired records and topics.",
)
@click.option(
    "--users",
    is_flag=True,
    help="Restore all saved users that the cluster lacks, even users that were removed on purpose.",
)
@click.option(
    "--undo-erasures", is_flag=True, help="Bring back the records that the cluster has erased since the backup."
)
@click.option(
    "--replicas",
    type=WholeNumber(1),
    help="Number of replicas of each partition. Without it, as many as before, or as many as there are nodes.",
)
@click.option("--dry-run", is_flag=True, help="Check every file in DIR, and only show what would be restored.")
@json_option
@client_options
def restore(
    folder: Path,
    topics: tuple[str, ...],
    removed: bool,
    users: bool,
    undo_erasures: bool,
    replicas: int | None,
    dry_run: bool,
    as_json: bool,
    servers: str,
    timeout: float,
) -> None:
    """Restore a backup to a new cluster.

    With --topic, it can also restore topics to a cluster that lacks them. Records keep their offsets and timestamps,
    and groups keep their offsets. DIR is checked first, and topics that exist are never changed. Clients cannot use a
    topic until it is complete. After an interruption, the same command continues. Records that the cluster has erased
    since the backup stay out.

    Queues and stream apps continue where they were. With the same cluster key, the users' key files work as before.

    The exit status is 1 if DIR lacks records that the cluster could not read; all others are restored. With --dry-run,
    it is also 1 if a file in DIR is damaged. Run this check regularly against the cluster that you back up.
    """
    from zbroker.backup.advice import RestoreCall
    from zbroker.backup.restore_job import run_restore

    call = RestoreCall(folder, topics, removed, users, replicas, connection_options(), undo_erasures)
    try:
        with _copy_progress() as progress:
            report = run_restore(servers, call, dry_run=dry_run, timeout=timeout, progress=progress)
    except KeyboardInterrupt:
        raise Interrupted("run the same command again to continue") from None
    except TopicExists as error:  # the usual advice for this error is meant for `topic create`
        raise click.ClickException(str(error)) from error
    except UnknownTopic as error:  # neither the advice to create it nor that to restore first fits here
        raise click.ClickException(str(error)) from None
    if as_json:
        print_json(report)
    _print_restore(folder, topics, report, dry_run=dry_run)
    if report.damaged or report.holes:
        raise SystemExit(1)


def _print_restore(folder: Path, names: tuple[str, ...], report: RestoreReport, *, dry_run: bool) -> None:
    for sentence in report.notes:
        print_info(sentence)
    for sentence in report.warnings:
        print_error(sentence, "warning")
    for sentence in report.holes:
        print_error(sentence)
    topics = sum(topic.state != "done" for topic in report.topics)
    what = (
        f"{format_count(topics, 'topic')} with {format_count(report.records, 'record')}{_apps_and_users(report)}, and "
        f"{format_count(report.groups, 'group')}"
    )
    if not dry_run:
        print_info(f"restored {what}")
        if report.is_other_cluster:
            take_over = command_line("backup", folder, take_over=True, **connection_options())
            print_info(
                f"{folder} is still the old cluster's backup, which this cluster's erasures do not reach; if this "
                f"cluster replaces the old one, run `{take_over}` once, and your nightly backup goes on there"
            )
        return
    for sentence in report.damaged:
        print_error(sentence)
    checked = f"{', '.join(names)} in {folder}" if names else str(folder)
    if report.damaged:
        print_error(f"{checked} is damaged in {format_count(len(report.damaged), 'file')}; all others are intact")
    else:
        last = f"the last complete backup ended at {format_timestamp(report.saved)}"
        when = "no backup was completed yet" if report.saved < 0 else last
        print_info(f"every file of {checked} was read and is intact; {when}")
    if report.has_originals and not names:
        return  # this is the regular check of a backup, and nobody means to restore it here
    if report.refused:
        print_info(f"a restore would be refused now: {report.refused}")
    else:
        print_info(f"a restore would bring back {what}")


@contextlib.contextmanager
def _copy_progress(unit: str = "") -> Iterator[Callable[[int, int, int], None]]:
    """Yields the function that a backup or a restore calls with its progress.

    Args:
        unit: what is counted, such as partitions. Without a unit, the text has only the size.
    """
    with progress_bar() as show:
        copied = 0

        def advance(size: int, done: int, count: int) -> None:
            nonlocal copied
            copied += size
            show(
                format_size(copied) + (f", {done} of {format_count(count, unit)}" if unit else ""), done, count or None
            )

        yield advance
