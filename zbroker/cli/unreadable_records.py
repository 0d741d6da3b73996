"""Decides what `zbroker consume` does at records that are damaged on disk or cannot be decoded.

The output must never lack records without notice. By default, the command stops, and says how to get past them. With
`--skip-unreadable`, it warns of each range of offsets and goes on, but its exit status is then 1.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from zbroker.base.text import command_line, format_count
from zbroker.cli.terminal import print_error
from zbroker.errors import ZBrokerError
from zbroker.protocol.unreadable import describe_unreadable

if TYPE_CHECKING:
    from zbroker.client.consumer.consumer import Consumer
    from zbroker.client.records import Record, TopicPartition


class UnreadableRecords:
    """Stops with advice, or skips with a warning. As a context manager, it fails a command that has skipped records."""

    def __init__(self, group: str | None = None, *, skips: bool = False) -> None:
        self._group = group
        self._skips = skips
        self._skipped: dict[tuple[TopicPartition, int], int] = {}
        """The first offset of each range, by its end. `--last` reads a range several times, from ever further back."""

    def __enter__(self) -> UnreadableRecords:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None and self._skipped:
            raise click.ClickException(f"the output lacks {format_count(len(self._skipped), 'range')} of offsets")

    def poll(self, consumer: Consumer, timeout: float, max_records: int) -> list[Record]:
        """Returns a consumer's next records."""
        from zbroker.client.consumer.skipping import poll_skipping

        return poll_skipping(consumer, timeout, max_records, self._on_unreadable)

    def _on_unreadable(self, tp: TopicPartition, offsets: range, error: ZBrokerError) -> None:
        if not self._skips:
            advice = f"add --skip-unreadable, or {self._other_way(tp, offsets.stop)}"
            raise click.ClickException(f"partition {tp.partition} of {tp.topic}: {error}; {advice}") from error
        unreported = range(offsets.start, self._skipped.get((tp, offsets.stop), offsets.stop))
        if unreported:
            self._skipped[tp, offsets.stop] = offsets.start
            print_error(f"{describe_unreadable(*tp, unreported)} ({error}), and are skipped", kind="warning")

    def _other_way(self, tp: TopicPartition, offset: int) -> str:
        if self._group is None:
            command = command_line("consume", tp.topic, partition=tp.partition, **{"from": offset})
            return f"read the later records with `{command}`"
        # --from would not help, since the group's committed offset counts.
        command = command_line("group reset", self._group, topic=tp.topic, partition=tp.partition, to=offset, yes=True)
        return f"stop the group's members, and skip these records with `{command}`"
