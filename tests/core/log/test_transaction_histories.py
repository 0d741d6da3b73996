"""Random lives of a log with transactions: what each reader sees, and the last stable offset, against a model.

The model is the list of appended batches: a transactional batch has the outcome of its producer's next marker.
"""

from __future__ import annotations

import copy

import pytest
from core.log.histories import FOLDER, History
from support.seeds import seeds

from zbroker.core.log import OffsetFound, index, outcomes
from zbroker.core.log.read_requests import FindOffset
from zbroker.protocol import batch as batches

PRODUCERS = range(3)
HISTORIES, STEPS = 20, 70


class TransactionHistory(History):
    def __init__(self, seed):
        self.has_lost_snapshots = False
        self.exact_from = 0
        super().__init__(seed)

    # The model ---

    def transactions(self):
        """Each transaction's batches, and its marker or None."""
        ended, running = [], {}
        for header, _ in self.past:
            if header.is_control:
                ended.append((running.pop(header.producer_id, []), header))
            elif header.is_transactional:
                running.setdefault(header.producer_id, []).append(header)
        return ended + [(own, None) for own in running.values()]

    def stable_offset(self, high_watermark):
        start = self.log.start_offset
        held = [
            max(header.base_offset, start)
            for own, marker in self.transactions()
            for header in own
            if header.next_offset > start and (marker is None or marker.base_offset >= high_watermark)
        ]
        return min([high_watermark, *held])

    def hidden(self, isolation):
        """The base offsets of the batches whose records a reader does not get."""
        offsets = set()
        for own, marker in self.transactions():
            if marker is not None:
                offsets.add(marker.base_offset)
                if isolation == "committed" and not marker.attributes & 0x100:
                    offsets.update(header.base_offset for header in own)
        return offsets

    # What it lives through ---

    def append_one(self):
        log, rng = self.log, self.rng
        producer = rng.choice([-1, *PRODUCERS, *PRODUCERS])
        epoch = max([header.producer_epoch for header, _ in self.past if header.producer_id == producer], default=0)
        if producer >= 0 and rng.random() < (0.5, 0.3, 0.1)[producer]:
            epoch += rng.random() < 0.5
            batch = log.producers.make_marker(producer, epoch, log.end_offset, commit=rng.random() < 0.5)
        else:
            batch = batches.encode_batch(
                [(0, None, rng.randbytes(rng.choice([1, 20, 200])), ())] * rng.choice([1, 1, 3]),
                base_timestamp=self.run_time + 1, max_timestamp=self.run_time + 1, producer_id=producer,
                producer_epoch=epoch if producer >= 0 else -1, base_sequence=log.end_offset if producer >= 0 else -1,
            )  # fmt: skip
        self.epoch = max(self.epoch, log.last_epoch)
        batches.stamp(
            batch, base_offset=log.end_offset, append_time=7, run_time=max(self.run_time, log.last_run_time),
            leader_epoch=self.epoch, stamp_attributes=batches.TRANSACTIONAL if producer >= 0 else 0,
        )  # fmt: skip
        header = batches.read_header(batch)
        if rng.random() < 0.3 and log.tail.size and header.leader_epoch == log.last_epoch:
            log.append_all([batch], [header])
        else:
            log.append(batch, header, defer_flush=rng.random() < 0.5)
        self.past.append((header, bytes(batch)))

    def repeat(self):
        """In place of a repeated batch, more appends: transactions need a longer log."""
        self.append()
        self.append()

    def reopen(self, flushed=None):
        suffix = self.rng.choice([".index", ".producers", "", "", ""])
        for name in self.disk.list(FOLDER):
            if suffix and name.endswith(suffix) and self.rng.random() < 0.7:
                self.disk.crash_at = None
                self.disk.lose_file(f"{FOLDER}/{name}")
                self.has_lost_snapshots |= suffix == ".producers"
        super().reopen(flushed)

    def read(self, offset=None):
        log, rng = self.log, self.rng
        if log.state != "open" or self.truncating is not None or log.start_offset == log.written_offset:
            return
        offset = rng.randrange(log.start_offset, log.written_offset) if offset is None else offset
        for isolation, limit in self.limits():
            log.reader.read((offset, limit, isolation), offset, rng.choice([1, 400, 5000]), limit, isolation)

    def find(self):
        log = self.log
        if log.state == "open" and self.truncating is None:
            time = self.rng.randint(0, self.run_time + 1)
            for isolation, limit in self.limits():
                log.reader.find_offset_by_time((time, limit, isolation, log.start_offset), time, limit, isolation)

    def limits(self):
        written = self.log.written_offset
        return ("committed", self.log.last_stable_offset(written)), ("uncommitted", written)

    # What has to be true ---

    def guarded(self, operation):
        super().guarded(operation)
        log = self.log
        if log.state != "open" or self.truncating is not None:
            return
        for header, _ in self.past:
            assert not (header.is_transactional and log.flushed_offset <= header.base_offset < log.written_offset)
        # Markers from before a restart or a truncation may count early.
        high_watermark = self.rng.randint(max(log.start_offset, self.exact_from), log.written_offset)
        found, expected = log.last_stable_offset(high_watermark), self.stable_offset(high_watermark)
        assert log.start_offset <= found <= expected
        # Once a transaction's beginning is deleted, it may hold too much for a while.
        is_settled = self.storage.idle and high_watermark == log.end_offset and not self.has_lost_snapshots
        if is_settled or not log.start_offset:
            assert found == expected

    def deliver(self, completion):
        if not isinstance(completion.request, FindOffset):
            return super().deliver(completion)
        event = self.log.on_event(completion, self.now)
        assert isinstance(event, OffsetFound)
        time, limit, isolation, start = event.token
        if event.error is not None:
            assert event.error.retriable
        elif start == self.log.start_offset and not self.log.is_truncating:
            hidden = self.hidden(isolation)
            offsets = [
                max(header.base_offset, start)
                for header, _ in self.past
                if header.base_offset not in hidden and header.max_timestamp >= time and header.next_offset > start
            ]
            assert event.offset == min([limit, *offsets])
        return None

    def check_read(self, event):
        offset, limit, isolation = event.token
        if event.error is not None:
            assert event.error.code in ("offset_out_of_range", "not_ready"), event
            return
        stored, hidden = {header.base_offset: (header, data) for header, data in self.past}, self.hidden(isolation)
        assert event.chunk or not any(offset < header.next_offset <= limit for header, _ in self.past)
        for at, header in batches.iter_batches(event.chunk):
            original, data = stored[header.base_offset]
            assert header.base_offset <= offset < header.next_offset == original.next_offset <= limit
            assert (header.leader_epoch, header.run_time) == (original.leader_epoch, original.run_time)
            records = batches.decode_records(event.chunk, at, header)  # refuses a transactional batch
            if header.base_offset in hidden:
                assert (records, header.producer_id, header.attributes) == ([None] * header.span, -1, 0)
            else:
                assert event.chunk[at : at + batches.STAMP_AT] == data[: batches.STAMP_AT]
            offset = header.next_offset
        assert event.next_offset == offset

    def check_producers(self):
        log = self.log
        self.exact_from = log.end_offset
        if self.has_lost_snapshots and log.start_offset:
            return  # what was deleted cannot be replayed
        known = copy.deepcopy(log.producers).snapshot(log.end_offset, log.last_run_time).transactions
        firsts = {own[0].producer_id: own[0].base_offset for own, marker in self.transactions() if marker is None}
        assert {producer: state.first_offset for producer, state in known.items() if state.is_open} == firsts
        last = {header.producer_id: header for header, _ in self.past if header.is_transactional}
        for producer, header in last.items():
            if header.is_control and log.last_run_time - header.run_time <= self.settings.producer_expiry:
                state = known[producer]
                assert (state.epoch, state.decision) == (header.producer_epoch, header.base_sequence)

    def read_everything(self):
        for offset in range(self.log.start_offset, self.log.end_offset):
            self.read(offset)
            self.drain()


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(20))
def test_every_reader_sees_what_the_markers_say(seed, monkeypatch):
    for module in (index, outcomes):
        monkeypatch.setattr(module, "NEAR_OFFSETS", 5)
    for number in range(seed * HISTORIES, (seed + 1) * HISTORIES):
        try:
            history = TransactionHistory(number)
            history.run(STEPS)
            history.read_everything()
        except BaseException as error:
            error.add_note(f"in TransactionHistory({number})")
            raise
