"""`zbroker outbox`: looks into a producer's outbox, and removes records from it. It needs no node."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import click

from zbroker.cli.formatting import format_count, format_known, format_timestamp
from zbroker.cli.help import epilog
from zbroker.cli.parsing import TopicName, check_exclusive, json_option, yes_option
from zbroker.cli.terminal import confirm, print_info, print_json, print_json_line, print_table

if TYPE_CHECKING:
    from zbroker.client.outbox.contents import Backlog
    from zbroker.client.outbox.store import OutboxStore


class _Topic(NamedTuple):
    """What an outbox has of a topic. `oldest` is the first waiting record's timestamp, `reason` the last refusal's."""

    topic: str
    waiting: int
    oldest: int | None
    refused: int
    reason: str | None


@click.command(
    epilog=epilog(
        "zbroker outbox /var/lib/robot/outbox.db",
        "zbroker outbox outbox.db --refused > refused.jsonl",
        "zbroker outbox outbox.db --drop raedings",
    )
)
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@click.option("--refused", is_flag=True, help="Print the refused records, for `zbroker produce --json`.")
@click.option("--topic", type=TopicName(new=True), help="Only this topic.")
@click.option(
    "--drop",
    metavar="TOPIC",
    type=TopicName(new=True),
    help="Remove this topic's records. With --refused, remove only its refused records.",
)
@json_option
@yes_option
def outbox(file: Path, refused: bool, topic: str | None, drop: str | None, as_json: bool, yes: bool) -> None:
    """Show what waits in a producer's outbox.

    For each topic, it shows the number of waiting records, the oldest one's time, and the records that the cluster has
    refused. Stop the producer first, because it locks the file. To upload the records, start the producer again, or run
    `zbroker produce TOPIC --outbox FILE` with empty input.
    """
    check_exclusive(drop=drop, topic=topic)
    check_exclusive(drop=drop, json=as_json)
    with _opened(file) as (store, backlogs):
        topics = [each for each in _describe(store, backlogs) if (drop or topic) in (None, each.topic)]
        if drop is not None:
            _drop(store, drop, topics, only_refused=refused, yes=yes)
        elif refused:
            _print_refused(store, [each.topic for each in topics if each.refused])
        elif as_json:
            print_json([each._asdict() for each in topics])
        else:
            _print_topics(topics, f"{file} has no records" + (f" for {topic}" if topic else ""))


@contextlib.contextmanager
def _opened(file: Path) -> Iterator[tuple[OutboxStore, dict[str, Backlog]]]:
    from zbroker.client.outbox.store import OutboxStore, StoreDamaged, StoreFailed
    from zbroker.client.producer.producer import OUTBOX_BYTES

    if not file.stat().st_size:  # opening would make an outbox of it
        raise click.ClickException(f"{file} is an empty file, not an outbox; name the file that the producer was given")
    store = OutboxStore(file, OUTBOX_BYTES)
    try:
        backlogs = store.open()
        with contextlib.closing(store):
            yield store, backlogs
    except StoreDamaged as error:
        raise click.ClickException(
            f"{file} is damaged, or no outbox ({error}); a producer would rename it and begin a new one"
        ) from None
    except StoreFailed as error:
        raise click.ClickException(
            f"the outbox {file} cannot be used ({error}); check the disk, and the rights on the file and its folder"
        ) from None


def _describe(store: OutboxStore, backlogs: dict[str, Backlog]) -> Iterator[_Topic]:
    refusals = store.count_refused()
    for name in sorted(backlogs.keys() | refusals.keys()):
        backlog = backlogs.get(name)
        oldest = None
        if backlog is not None:
            records = [batch.records()[0] for batch in backlog.batches if batch.is_intact]
            records = records or [record for chunk in store.read_waiting(name, 1) for record in chunk.records()]
            oldest = min((record.timestamp for record in records), default=None)
        refused, reason = refusals.get(name, (0, None))
        yield _Topic(name, 0 if backlog is None else backlog.count, oldest, refused, reason)


def _print_topics(topics: list[_Topic], if_empty: str) -> None:
    if not topics:
        print_info(if_empty)
        return
    rows = [
        (each.topic, f"{each.waiting:,}", format_known(each.oldest, format_timestamp, "-"), f"{each.refused:,}")
        for each in topics
    ]
    print_table(("TOPIC", "WAITING", "OLDEST", "REFUSED"), rows, numbers=("WAITING", "REFUSED"))
    for each in topics:
        if each.reason is not None:
            print_info(f"the last refusal for {each.topic}: {each.reason}")


def _print_refused(store: OutboxStore, topics: list[str]) -> None:
    from zbroker.formats.record_json import to_text

    if len(topics) > 1:  # `zbroker produce` would send them all to one topic
        raise click.ClickException(f"the topics {', '.join(topics)} have refused records; choose one with --topic")
    if not topics:
        print_info("there are no refused records")
        return
    for refused in store.read_refused(topics[0]):
        record = refused.record
        line = {
            "topic": topics[0],
            "timestamp": record.timestamp,
            "key": to_text(record.key),
            "value": to_text(record.value),
            "headers": [(name, to_text(value)) for name, value in record.headers],
        }
        print_json_line(line if record.partition is None else line | {"partition": record.partition})


def _drop(store: OutboxStore, topic: str, found: list[_Topic], *, only_refused: bool, yes: bool) -> None:
    count = sum(each.refused + (0 if only_refused else each.waiting) for each in found)
    noun = "refused record" if only_refused else "record"
    if not count:
        raise click.ClickException(
            f"the outbox has no {noun}s for {topic}; without options, this command lists its topics"
        )
    what = f"{format_count(count, noun)} for {topic}"
    confirm(lambda: f"remove {what} for good?", yes=yes)
    store.drop(topic, only_refused=only_refused)
    store.shrink()
    print_info(f"removed {what}")
