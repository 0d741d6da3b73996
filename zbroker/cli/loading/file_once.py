"""Implements `produce --once`, which sends only those rows of an input that its topic does not have yet.

Each run reads the input from its start, and counts its rows. New rows go into transactions, each with a checkpoint
(`file_checkpoints`). The transactional id comes from the input's name, so a newer run fences an older one.

So the command can be killed and repeated, and a logger's file can be loaded again whenever it has grown. A *checkpoint*
here has the number of loaded rows, and the size and CRC of the bytes that were read by then. Skipping rows by their
count is right only if the input still begins with the same bytes, and the options still make the same rows of them. So
a run fails if the CRC, the line of the last loaded row, or the key and time of the last sent row differ, unless
`--accept-changes` is given. A last line without a line end may still be growing, and waits for a later run.

After a restore, a partition may have rows beyond the checkpoint. `Start.runs` describes those, and they are skipped
too. They are found by the *label* of each record, a header with the input's name and a row number. No checkpoint is
committed before the input has passed all of them. A *correction* is a load with the name of an erasure, and may have
only rows whose keys and times that erasure selects.
"""

from __future__ import annotations

import time
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, AnyStr

import msgspec

from zbroker.cli.errors import with_advice
from zbroker.cli.formatting import format_count, format_timestamp
from zbroker.cli.loading.corrections import describe_key, find_selection
from zbroker.cli.loading.file_checkpoints import Checkpoint, Checkpoints, Start, key_and_time_crc, label
from zbroker.cli.loading.key_spelling import KeySpelling
from zbroker.cli.loading.load_transactions import LoadTransactions
from zbroker.cli.loading.record_sender import RECORD_ERRORS, RecordFailed, RecordSender, Send
from zbroker.cli.loading.standard_input import InputStopped
from zbroker.client.loads import LABEL
from zbroker.client.producer.producer import Producer
from zbroker.errors import ProducerFenced, TransactionAborted, ZBrokerError
from zbroker.formats.growing import Fingerprint, whole_lines
from zbroker.formats.record_format import InputRecord
from zbroker.formats.rows import Rows

COMMIT_INTERVAL_S = 1.0
"""Readers of the topic wait for each commit, and a killed run loses its work since the last one."""
COMMIT_BYTES = 8 << 20
"""So much input is committed at once, since its records stay in memory until then."""


class OnceSender(RecordSender):
    """A `RecordSender` that leaves out the loaded rows. Use it within `loading`, and pass the input through `follow`.

    Args:
        is_finished: whether a last line without a line end is loaded.
        accepts_changes: whether to continue by the count of rows, even if the loaded part has changed.
        would_wait: returns whether the next read of the input may take long.
        options: those of `RecordSender`.

    Attributes:
        column_types: returns the types of a table's columns so far. The reader of the input sets it.
        erased: what the topic's erasure with the input's name selects, if the load is a correction.
    """

    def __init__(
        self,
        producer: Producer,
        checkpoints: Checkpoints,
        *,
        is_finished: bool,
        accepts_changes: bool,
        would_wait: Callable[[], bool],
        **options: Any,
    ) -> None:
        super().__init__(producer, checkpoints.topic.name, **options)
        self.is_finished = is_finished
        self.column_types: Callable[[], str] = str
        self.erased = find_selection(checkpoints.topic, checkpoints.name)
        self._spelling: KeySpelling | None = None
        self._transactional = producer
        self._checkpoints = checkpoints
        self._accepts_changes = accepts_changes
        self._would_wait = would_wait
        self._start = Start(Checkpoint(), 0, {}, 1)
        self._fingerprint = Fingerprint()
        self._transactions = LoadTransactions(producer)
        self._committed_size = 0
        self._last_sent: tuple[int, bytes | None, int | None] | None = None
        """The number, the key and the time of this run's last new row."""
        self._commit_due = 0.0
        self._rows = 0
        self._last_line = 0
        self._committed_rows = 0
        self._stored = 0
        self._found = 0
        """Rows that the topic had already, or that an earlier run has skipped."""

    @property
    def loaded(self) -> Checkpoint:
        """The checkpoint of the earlier runs."""
        return self._start.checkpoint

    def remember(self, spelling: KeySpelling) -> None:
        """Continues with the earlier runs' spelling of keys, and saves this run's spelling in its checkpoints."""
        self._spelling = spelling
        if self.loaded.rows:
            spelling.choice = self.loaded.key_spelling

    # The input ------------------------------------------------------------------------------------

    def follow(
        self,
        chunks: Iterable[bytes],
        decode: Callable[[Iterable[bytes]], Iterable[AnyStr]],
        line_end: AnyStr,
        *,
        ends: tuple[bytes, ...],
        encoding: str | None,
        commits: bool = True,
    ) -> Iterator[AnyStr]:
        """Yields the input's whole lines, and commits in between. The caller sends each part before it asks again.

        Args:
            decode: turns the bytes into what is compared, so that the way in which a text is saved does not count.
            line_end: in decoded form. It is added to a last line that is loaded without one.
            ends: as for `whole_lines`.
            encoding: as for `whole_lines`.
            commits: False for a pass that only checks.

        Raises:
            RecordFailed: the loaded part has changed.
        """
        self._begin_comparing()

        def lines() -> Iterator[bytes]:
            try:
                for part in whole_lines(chunks, ends, encoding, self._takes_last_line):
                    if part:
                        yield part
                    if commits:
                        self._commit_if_due()
            except InputStopped:
                if commits and self._can_commit():
                    self._commit()
                raise

        for text in _with_last_end(decode(lines()), line_end):
            self._compare(text.encode() if isinstance(text, str) else text)
            yield text
        self._end_comparing()

    def follow_rows(self, parts: Iterable[tuple[Rows, bytes]]) -> Iterator[Rows]:
        """Yields the rows of an input without lines, as `follow` does. Each part comes with the bytes to compare."""
        self._begin_comparing()
        for rows, content in parts:
            self._compare(content)
            yield rows
            self._commit_if_due()
        self._end_comparing()

    def _begin_comparing(self) -> None:
        self._fingerprint = Fingerprint() if self._accepts_changes else Fingerprint(self.loaded.size, self.loaded.crc)

    def _compare(self, content: bytes) -> None:
        self._fingerprint.add(content)
        if self._fingerprint.matches is False:
            raise self._changed("has changed")

    def _end_comparing(self) -> None:
        if not self._fingerprint.matches:
            raise self._changed("has changed: the input is shorter")

    def note_unfinished(self, what: str) -> None:
        """Says that the end of the input waits for a later run."""
        self.note(f"{what}, so it waits for the next run; if the input is complete, add --finished to load it")

    def _takes_last_line(self) -> bool:
        was_loaded = self._fingerprint.matches is None  # by a run with --finished, or else the input has changed
        if self.is_finished or was_loaded:
            return True
        self.note_unfinished("the last line has no line end")
        return False

    def _changed(self, how: str) -> RecordFailed:
        return RecordFailed(
            f"the part of {self._checkpoints.name!r} that is already loaded {how}. If this is a new file, give --once "
            f"a new name. If you have only corrected loaded rows, add --accept-changes, which continues after row "
            f"{self.loaded.rows:,} and leaves the stored rows as they are; `zbroker topic erase --help` says how to "
            "replace them"
        )

    # Rows -----------------------------------------------------------------------------------------

    def send_many(
        self,
        numbers: Sequence[int],
        values: Sequence[bytes],
        keys: Sequence[bytes | None] | None,
        times: Sequence[int] | None = None,
    ) -> None:
        """Sends those of some rows that are new."""
        keys = self._keys_of(values, keys)
        if (old := min(len(values), self._start.rows - self._rows)) > 0:
            sent_at = self.loaded.sent_row - self._rows - 1
            self._count_rows(numbers[:old])
            if 0 <= sent_at < old:
                key, timestamp = keys[sent_at] if keys else None, times[sent_at] if times else None
                self._compare_key_and_time(numbers[sent_at], key, timestamp)
            self._found += old
            numbers, values = numbers[old:], values[old:]
            keys = keys and keys[old:]
            times = times and times[old:]
        if not values:
            return
        has_some_keys = keys is not None and None in keys
        if self._start.runs or has_some_keys or not self._fit_batches(values, keys) or self._refusal(values, keys):
            self._send_each(numbers, values, keys, times)
            return
        self._refuse_unerased(numbers, keys, times)
        header = label(self._checkpoints.name, self._rows + 1)
        self._count_rows(numbers)
        self._last_sent = self._rows, keys[-1] if keys else None, times[-1] if times else None
        partition = self._partition
        if partition is None and keys is None:
            partition = self._checkpoints.partition_for(None)
        self._send_together(numbers, values, keys, times, [*self._headers, header], partition)

    def send(self, number: int, record: InputRecord) -> None:
        """Sends a row if it is new."""
        key = record.key if self._key is None else self._key
        if problem := self._refusal([record.value], [key]):
            self.reject(number, problem)
            return
        self._count_rows([number])
        if self._rows == self.loaded.sent_row:
            self._compare_key_and_time(number, key, record.timestamp)
        earlier_partition = self._partition_of(record, key, self._start.partition_count)
        if self._rows <= self._start.rows or self._start.is_stored(self._rows, earlier_partition):
            self._found += 1
            return
        if self.erased:
            self._refuse_unerased([number], [key], None if record.timestamp is None else [record.timestamp])
        self._last_sent = self._rows, key, record.timestamp
        own = [header for header in record.headers if header[0] != LABEL]
        headers = (*own, label(self._checkpoints.name, self._rows))
        partition = self._partition_of(record, key) if key is None else record.partition
        super().send(number, msgspec.structs.replace(record, headers=headers, partition=partition))

    def reject(self, number: int, problem: str) -> None:
        """Skips a bad row or ends the command, unless an earlier run has skipped or stored the row."""
        self._count_rows([number])
        if self._rows <= self.loaded.rows or self._start.has_bad_row(self._rows):
            self._found += 1
        else:
            super().reject(number, problem)

    def check_correction(self, parts: Iterable[Rows]) -> None:
        """Raises if the input has a new row outside `erased`. Sends nothing."""
        for rows in parts:
            for part in rows.split():
                first = bisect_right(part.lines, self.loaded.last_line)
                if first < len(part.lines):
                    self._refuse_unerased(part.lines, self._keys_of(part.values, part.keys), part.times, first)

    def _refuse_unerased(
        self, numbers: Sequence[int], keys: Sequence[bytes | None] | None, times: Sequence[int] | None, first: int = 0
    ) -> None:
        """Raises for a row of a correction whose wrong version the erasure has left. It is never skipped."""
        if self.erased is None or (outside := self.erased.first_outside(keys, times, first)) is None:
            return
        at, problem = outside
        rest = "the rows that are not stored yet" if self._committed_rows else "them"
        raise RecordFailed(
            f"{self._unit} {numbers[at]} has {problem}. The erasure {self._checkpoints.name!r} may have left the row "
            "that it corrects. Erase all keys and times of the input under a new --once name, and load it under that "
            f"name; or, if the rows are meant to get other keys or times, load {rest} under another name"
        )

    def _compare_key_and_time(self, number: int, key: bytes | None, timestamp: int | None) -> None:
        """Raises if the last row that an earlier run has sent would get another key or time now."""
        if key_and_time_crc(key, timestamp) != self.loaded.sent_crc and not self._accepts_changes:
            moment = "no time of its own" if timestamp is None else f"the time {format_timestamp(timestamp)}"
            raise RecordFailed(
                f"{self._unit} {number} now has {describe_key(key)} and {moment}, but {self._checkpoints.name!r} was "
                "loaded with other keys or times. To replace the stored rows, erase them with `zbroker topic erase`, "
                "and load the input under a new name. To change only new rows, add --accept-changes"
            )

    def _partition_of(self, record: InputRecord, key: bytes | None, count: int | None = None) -> int:
        chosen = self._chosen_partition(record)
        return self._checkpoints.partition_for(key, count) if chosen is None else chosen

    def _count_rows(self, lines: Sequence[int]) -> None:
        """Counts rows. Raises if the last loaded row is in another line now, since the count would mislead."""
        at = self.loaded.rows - self._rows - 1
        if 0 <= at < len(lines) and lines[at] != self.loaded.last_line and not self._accepts_changes:
            raise self._read_differently()
        self._rows += len(lines)
        self._last_line = lines[-1]

    def _read_differently(self) -> RecordFailed:
        return self._changed("has other rows now; has an option changed that says how to read it? Then change it back")

    def _refusal(self, values: Sequence[bytes | None], keys: Sequence[bytes | None] | None) -> str:
        """Returns why a node would refuse a row that is to be skipped. A refusal would abort the whole transaction."""
        if not self.skips:
            return ""
        topic = self._checkpoints.topic
        if "compact" in str(topic.settings["cleanup"]) and (keys is None or None in keys):
            return f"it has no key, which the compacted topic {topic.name!r} requires"
        if topic.schema is None or topic.schema.mode != "refuse":
            return ""
        from zbroker.shared.schemas.checker import checker_of

        checker = checker_of(topic.schema)
        if misfits := checker.misfits(values):
            return f"it does not fit the schema of topic {topic.name!r}: {checker.explain(values[misfits[0]] or b'')}"
        return ""

    # Transactions ---------------------------------------------------------------------------------

    @contextmanager
    def loading(self) -> Iterator[None]:
        """Finds where to continue, and commits at the end. An error aborts what was sent since the last commit."""
        try:
            with self._transactions:
                self._begin()  # first, because it fences earlier runs, and ends their transactions
                self._start = self._checkpoints.find_start()
                self._committed_rows = self.loaded.rows
                if self._start.runs:  # nothing is committed until the input has passed them
                    self._transactions.close()
                    self._begin()
                if self._start.has_expired and not self._start.runs:
                    self.note(f"{self._checkpoints.name!r} and its records have expired, so all rows are loaded again")
                yield
                self._check_end()
                self._commit()  # also without new rows, so that the checkpoint counts as used
        except ZBrokerError as error:
            raise self._failure(error) from error

    def _check_end(self) -> None:
        stored = max((run.first + run.count - 1 for run in self._start.runs.values()), default=self.loaded.rows)
        if self._rows < max(stored, self.loaded.rows):
            raise RecordFailed(
                f"the input has {format_count(self._rows, 'row')}, but more rows of {self._checkpoints.name!r} are "
                "loaded. Use the options of the earlier loads; if this is a new file, give --once a new name"
            )
        if self._start.runs and not self._accepts_changes:  # these rows were sent again, to other partitions
            raise RecordFailed(
                f"partition {min(self._start.runs)} has rows of {self._checkpoints.name!r} that this load does not "
                "send there. Use the --partition and the keys of the earlier loads, or add --accept-changes, which "
                "may store those rows twice"
            )

    def _begin(self) -> None:
        self._producer = self._transactions.begin(may_be_long=bool(self._start.runs))
        self._commit_due = 0.0

    def _hand_over(self, numbers: Sequence[int], send: Send) -> None:
        self._despite_timeouts(partial(super()._hand_over, numbers, send))
        self._transactions.keep(numbers, send)

    def _despite_timeouts(self, step: Callable[[], None]) -> None:
        """Runs a step of the open transaction. If that has timed out, its records are first sent in a new one."""
        failures = self.undelivered, self.unknown
        try:
            step()
        except ZBrokerError as error:
            if (sent := self._transactions.abort_if_late(error)) is None:
                raise
            self._in_flight.clear()
            self.acknowledged = self._stored
            self.undelivered, self.unknown = failures
            try:
                self._begin()
                for numbers, send in sent:
                    self._hand_over(numbers, send)
            except ZBrokerError as failure:  # the caller would blame its own row, and might skip it
                raise self._failure(failure) from failure
            self._despite_timeouts(step)

    def _can_commit(self) -> bool:
        """Returns whether there are new rows, and the input has passed all stored rows, which a checkpoint replaces."""
        return self._rows > self._committed_rows and not self._start.runs and bool(self._fingerprint.matches)

    def _commit_if_due(self) -> None:
        if not self._can_commit():
            return
        now = time.monotonic()
        self._commit_due = self._commit_due or now + COMMIT_INTERVAL_S
        is_large = self._fingerprint.size - max(self._committed_size, self.loaded.size) >= COMMIT_BYTES
        if now >= self._commit_due or is_large or self._would_wait():
            self._commit()
            self._begin()

    def _commit(self) -> None:
        checkpoint = Checkpoint()  # until there is a row, a title or a header may still be corrected
        if self._rows:
            read = self._fingerprint
            spelling = self._spelling.choice if self._spelling else self.loaded.key_spelling
            sent_row, sent_crc = (0, 0) if self._accepts_changes else (self.loaded.sent_row, self.loaded.sent_crc)
            if self._last_sent:
                sent_row, sent_crc = self._last_sent[0], key_and_time_crc(*self._last_sent[1:])
            checkpoint = Checkpoint(
                self._rows, self._last_line, read.size, read.crc, self.column_types(), key_spelling=spelling,
                sent_row=sent_row, sent_crc=sent_crc,
            )  # fmt: skip

        def commit() -> None:
            self._transactional.flush()
            self._count_acknowledged()
            self._transactions.commit(partial(self._checkpoints.commit, checkpoint))

        self._despite_timeouts(commit)
        self._committed_rows, self._committed_size = self._rows, self._fingerprint.size
        self._stored = self.acknowledged

    # Outcomes -------------------------------------------------------------------------------------

    def count_done(self) -> None:
        """Counts the acknowledged records. Raises if a record has failed, because that aborts its transaction."""
        self._despite_timeouts(self._count_acknowledged)

    def _count_acknowledged(self) -> None:
        while self._in_flight and self._in_flight[0][1].done():
            numbers, delivery = self._in_flight[0]
            if errors := self._count(numbers, delivery):
                raise errors[0][1]
            self._in_flight.popleft()

    def _skip_or_fail(self, number: int, error: ZBrokerError) -> None:
        if not isinstance(error, RECORD_ERRORS):
            raise error
        super()._skip_or_fail(number, error)

    def _failure(self, error: ZBrokerError) -> RecordFailed:
        """Returns the error for the user. If a refused row has aborted the transaction, the error names that row."""
        if isinstance(error, ProducerFenced):
            return RecordFailed(f"a newer command has taken over the load of {self._checkpoints.name!r}")
        failed = [(numbers[at], one) for numbers, sent in self._in_flight for at, one in self._count(numbers, sent)]
        if cause := next((cause for _, cause in failed if isinstance(cause, RECORD_ERRORS)), None):
            refused_batch = [number for number, other in failed if other is cause]
            number = refused_batch[min(cause.details.get("indexes", [0])[0], len(refused_batch) - 1)]
            return RecordFailed(f"{self._unit} {number}: {with_advice(cause)}")
        if isinstance(error, TransactionAborted) and error.details.get("reason") == "timeout":
            return RecordFailed("the cluster has given up waiting for the last rows; run the command again")
        return RecordFailed(with_advice(error))

    def summary(self) -> str:
        """What this run has stored. Records of an aborted transaction do not count."""
        parts = [f"{format_count(self._stored, 'record')} stored"]
        outcome = self._transactions.current and self._transactions.current.outcome
        if outcome == "unknown":
            parts.append(f"{self.acknowledged - self._stored:,} of unknown outcome, which the next run settles")
        if self._found:
            parts.append(f"{self._found:,} loaded before")
        if self.undelivered and outcome == "committed":
            parts.append(f"{self.undelivered:,} skipped")
        return ", ".join(parts)


def _with_last_end(texts: Iterable[AnyStr], line_end: AnyStr) -> Iterator[AnyStr]:
    """Yields the texts that are not empty, and then a line end if the last one has none."""
    last = line_end
    for last in filter(None, texts):
        yield last
    if not last.endswith(line_end):
        yield line_end
