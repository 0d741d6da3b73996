"""A worker that counts every record exactly once, even if workers, nodes or the group's coordinator die.

    python examples/worker.py localhost:5550 prices totals.sqlite

Start as many workers as you like. Stop them, `kill -9` them, or freeze them (`kill -STOP`, later `-CONT`). They share
the topic's partitions, and each key's number of records and their sum are right at the end.

There are two reasons for this. First, the worker stores each partition's next offset together with the results, and
changes both in one transaction. Records before this offset are already counted, and the worker skips them. Second, a
worker that is assigned a partition continues at the stored offset. The group's own commits come a little later. They
only show the progress in `zbroker group describe`.
"""

from __future__ import annotations

import argparse
import contextlib
import signal
import sqlite3
import sys
from collections import defaultdict
from types import FrameType

from zbroker import Consumer, MemberFenced, Record, TopicPartition, ZBrokerError

SCHEMA = """
CREATE TABLE IF NOT EXISTS totals (key TEXT PRIMARY KEY, records INTEGER NOT NULL, total REAL NOT NULL);
CREATE TABLE IF NOT EXISTS offsets (
    topic TEXT, partition INTEGER, next INTEGER NOT NULL, PRIMARY KEY (topic, partition)
);
"""


class Results:
    """The totals so far, and the next offset of each partition."""

    def __init__(self, path: str) -> None:
        self._db = sqlite3.connect(path, timeout=30, isolation_level=None)
        self._db.execute("PRAGMA journal_mode = WAL")
        self._db.executescript(SCHEMA)

    def next_offset(self, topic: str, partition: int) -> int | None:
        """The first offset that is not counted yet, or None if no record of the partition was counted."""
        found = self._db.execute(
            "SELECT next FROM offsets WHERE topic = ? AND partition = ?", (topic, partition)
        ).fetchone()
        return None if found is None else found[0]

    def count(self, records: list[Record]) -> None:
        """Counts those of the records that are not counted yet, in one transaction."""
        by_place: dict[tuple[str, int], list[Record]] = defaultdict(list)
        for record in records:
            by_place[record.topic, record.partition].append(record)
        self._db.execute("BEGIN IMMEDIATE")  # locks the file, so that no other worker changes the offsets
        try:
            for (topic, partition), batch in by_place.items():
                self._count_partition(topic, partition, batch)
        except BaseException:
            self._db.execute("ROLLBACK")
            raise
        self._db.execute("COMMIT")

    def _count_partition(self, topic: str, partition: int, batch: list[Record]) -> None:
        done = self.next_offset(topic, partition) or 0
        fresh = [record for record in batch if record.offset >= done]
        if not fresh:
            return
        self._db.executemany(
            "INSERT INTO totals VALUES (?, 1, ?) "
            "ON CONFLICT (key) DO UPDATE SET records = records + 1, total = total + excluded.total",
            [(_text(record.key), float(record.value or 0)) for record in fresh],
        )
        self._db.execute(
            "INSERT INTO offsets VALUES (?, ?, ?) ON CONFLICT (topic, partition) DO UPDATE SET next = excluded.next",
            (topic, partition, fresh[-1].offset + 1),
        )

    def rows(self) -> list[tuple[str, int, float]]:
        """Key, number of records and sum, by key."""
        return self._db.execute("SELECT * FROM totals ORDER BY key").fetchall()


def _text(key: bytes | None) -> str:
    return "" if key is None else key.decode(errors="replace")


def work(servers: str, topic: str, results: Results, group: str, session: float) -> None:
    """Counts until SIGTERM or Ctrl-C."""

    def on_assigned(partitions: list[TopicPartition]) -> None:
        for name, partition in partitions:
            offset = results.next_offset(name, partition)
            if offset is not None:
                consumer.seek(name, partition, offset)

    consumer = Consumer(
        servers,
        topic,
        group=group,
        session_timeout=session,
        on_assigned=on_assigned,
    )
    stopping = False

    def stop(_signal: int, _frame: FrameType | None) -> None:
        nonlocal stopping
        stopping = True
        consumer.wakeup()

    signal.signal(signal.SIGTERM, stop)
    signal.signal(signal.SIGINT, stop)
    with consumer:
        while not stopping:
            # MemberFenced: the worker was removed from the group, for example because it was frozen for too long. Other
            # workers have its partitions now. The next call joins the group again.
            with contextlib.suppress(MemberFenced):
                records = consumer.poll(timeout=1.0)
                if records:
                    results.count(records)
        with contextlib.suppress(ZBrokerError):  # only for `zbroker group describe`: the results are already saved
            consumer.commit()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("servers", help="HOST:PORT, or several of them, separated by commas")
    parser.add_argument("topic")
    parser.add_argument("results", help="an SQLite file that all workers share")
    parser.add_argument("--group", default="totals")
    parser.add_argument("--session", type=float, default=10.0, help="session timeout in seconds")
    parser.add_argument("--show", action="store_true", help="only print the totals")
    told = parser.parse_args()
    results = Results(told.results)
    if not told.show:
        work(told.servers, told.topic, results, told.group, told.session)
    for key, records, total in results.rows():
        sys.stdout.write(f"{key} {records} {total:.2f}\n")


if __name__ == "__main__":
    main()
