"""One queue's coordinator without a broker: logs in memory that answer as leaders do, a clock, and stored records."""

from __future__ import annotations

import random
from bisect import bisect_right
from collections import Counter

from zbroker.core.queues import operations, records
from zbroker.core.queues.coordinator import QueueCoordinator, QueueView, TopicView
from zbroker.core.queues.ledger import Moment
from zbroker.errors import DataDamaged, Diverged, OffsetOutOfRange, ZBrokerError
from zbroker.protocol.batch import encode_batch, stamp
from zbroker.protocol.messages import (
    AlterJobs,
    DescribeQueue,
    Erasure,
    Failure,
    FetchReply,
    JobId,
    ListJobs,
    ListOffsets,
    ListOffsetsReply,
    Work,
)
from zbroker.shared.queue_settings import QueueSettings

WALL = 1_790_000_000_000


def delay(ms):
    return (("zbroker-delay", b"%d" % ms),)


class Log:
    """A partition at its leader. A batch is its first offset, epoch, run time, records and bytes."""

    def __init__(self):
        self.batches, self.start, self.end, self.epoch = [], 0, 0, 0
        self.is_silent = False
        self.damaged = range(0)

    def append(self, rows, run_time):
        self.batches.append(self._batch(self.end, self.epoch, run_time, rows))
        self.end += len(rows)

    @staticmethod
    def _batch(base, epoch, run_time, rows):
        data = encode_batch(rows, base_timestamp=WALL, max_timestamp=WALL)
        stamp(data, base_offset=base, append_time=WALL, run_time=run_time, leader_epoch=epoch)
        return base, epoch, run_time, rows, bytes(data)

    def compact(self, *offsets):
        """Removes records, and batches that have none left but for the last."""
        kept = [
            self._batch(base, epoch, time, [None if at in offsets else row for at, row in enumerate(rows, base)])
            for base, epoch, time, rows, _ in self.batches
        ]
        self.batches = [batch for batch in kept if any(batch[3]) or batch is kept[-1]]

    def truncate(self, end):
        self.batches = [batch for batch in self.batches if batch[0] < end]
        self.end = end

    def epoch_before(self, offset):
        at = bisect_right(self.batches, offset - 1, key=lambda batch: batch[0])
        return self.batches[at - 1][1] if offset > self.start and at else -1

    def answer(self, request):
        if isinstance(request, ListOffsets):
            offset = self.end if request.at == "latest" else self.start
            reply = ListOffsetsReply(
                offset=offset, last_fetched_epoch=self.epoch_before(offset), leader_epoch=self.epoch,
                high_watermark=self.end,
            )  # fmt: skip
            return reply, b""
        offset, seen = request.offset, request.last_fetched_epoch
        if seen >= 0 and offset > self.start:
            found = max((batch[1] for batch in self.batches if batch[1] <= seen), default=-1)
            end = min((batch[0] for batch in self.batches if batch[1] > seen), default=self.end)
            if found != seen or offset > end:
                return Diverged(epoch=found, end=min(end, offset)), b""
        if not self.start <= offset <= self.end:
            return OffsetOutOfRange(start=self.start, end=self.end), b""
        if request.max_bytes and offset in self.damaged:
            return DataDamaged("damaged", first=self.damaged.start, next=self.damaged.stop), b""
        base, stop, data = offset, offset, b""
        at = bisect_right(self.batches, offset, key=lambda batch: batch[0] + len(batch[3]))
        for first, _, _, rows, encoded in self.batches[at:] if request.max_bytes else ():
            if data and (len(data) + len(encoded) > request.max_bytes or first in self.damaged):
                break
            base, stop, data = base if data else first, first + len(rows), data + encoded
        reply = FetchReply(
            leader_epoch=self.epoch, base_offset=base, next_offset=stop, last_fetched_epoch=self.epoch_before(stop),
            high_watermark=self.end, log_start_offset=self.start,
        )  # fmt: skip
        return reply, data


class World:
    """A queue `q` over topics, which are given with their numbers of partitions."""

    def __init__(self, topics=None, **settings):
        self.settings = QueueSettings().changed(settings)
        self.logs = {
            name: [Log() for _ in range(count)] for name, count in ({"t": 1} if topics is None else topics).items()
        }
        self.restoring, self.compacts, self.is_deleted, self.refusal = False, False, False, None
        self.now, self.run_time, self.wall = 1000, 1000, WALL
        self.stored_ids, self.erasures = {}, {}
        self.retention, self.may_copy, self.copy_allowance = None, True, 1 << 20
        self.written, self.events = [], []
        self.answers, self.sent = {}, Counter()
        self.random = random.Random(0)
        self.workers = {}
        self.restart()

    # The node ---

    def view(self):
        latest = self.settings.start == "latest"
        topics = [
            TopicView(
                f"id of {name}", name, len(logs) * latest, self.restoring, tuple(("n", log.epoch) for log in logs),
                self.compacts, self.stored_ids.get(name, ""), self.erasures.get(name, ()), self.retention,
            )
            for name, logs in self.logs.items()
        ]  # fmt: skip
        return None if self.is_deleted else QueueView("q", self.settings, tuple(topics))

    def stored(self):
        queues = {}
        for record in self.written:
            records.replay(queues, record)
        return queues

    def restart(self, *, without_last=0, run=True):
        """Another coordinator, which lacks some of the last records."""
        del self.written[len(self.written) - without_last :]
        self.reads = []
        stored = self.stored().get("id of q", records.StoredQueue())
        self.first_serial = self.random.getrandbits(62)
        self.queue = QueueCoordinator("id of q", self.view(), stored, self.random.random)
        self.decide()
        if run:
            self.run()

    def decide(self, action=lambda: None):
        """One decision. Returns how many records it wrote."""
        queue = self.queue
        serial = self.first_serial + len(self.written)
        moment = Moment(self.now, self.wall, self.run_time, self.run_time, serial, self.refusal)
        moment.first_serial = self.first_serial
        moment.may_copy, moment.has_copy_room, moment.copy_allowance = self.may_copy, True, self.copy_allowance
        queue.ledger.begin(moment)
        action()
        queue.advance()
        written = queue.take_records()
        assert not (written and self.refusal)
        self.written += written
        for requester, answer in queue.ledger.answers:
            assert requester not in self.answers
            self.answers[requester] = answer
        self.events += queue.ledger.events
        self.reads += queue.reader.outbox
        self.sent.update(read.kind for read in queue.reader.outbox)
        queue.ledger.answers, queue.ledger.events, queue.reader.outbox = [], [], []
        return len(written)

    def step(self):
        """One slice or one answer of a leader. Returns how many records it wrote, None if there is nothing to do."""
        if self.queue.is_busy:
            return self.decide()
        for read in self.reads:
            logs, request = self.logs.get(read.source.topic.name), read.request
            log = logs and logs[request.partition]
            waits = getattr(request, "max_wait", 0) > self.now - read.sent_at
            if log and not log.is_silent and not (waits and request.offset == log.end):
                self.reads.remove(read)
                return self.decide(lambda: self.queue.reader.on_answer(read, *log.answer(request)))  # noqa: B023
        return None

    def run(self):
        while self.step() is not None:
            pass

    def tick(self, ms=100, *, step=100):
        for _ in range(ms // step):
            self.now, self.run_time, self.wall = self.now + step, self.run_time + step, self.wall + step
            self.decide(lambda: self.queue.on_tick(is_stalled=False))
            self.run()

    def update(self):
        self.decide(lambda: self.queue.update(self.view()))
        self.run()

    def new_leader(self, topic="t", partition=0):
        self.logs[topic][partition].epoch += 1
        self.update()

    def erase(self, *offsets, tell=True):
        """Erases records of `t`. Only the log says which, so the erasure's period is arbitrary."""
        log, wanted = self.log, set(offsets)
        log.batches = [
            log._batch(base, epoch, time, [None if at in wanted else row for at, row in enumerate(rows, base)])
            for base, epoch, time, rows, _ in log.batches
        ]
        earlier = self.erasures.get("t", ())
        self.erasures["t"] = (*earlier, Erasure(f"erasure {len(earlier)}", ((log.end, log.epoch),), since=0))
        if tell:
            self.update()

    # Clients ---

    @property
    def log(self):
        return self.logs["t"][0]

    def produce(self, *values, topic="t", partition=0, key=None, headers=()):
        self.logs[topic][partition].append([(0, key, value, headers) for value in values], self.run_time)
        self.run()

    def __getitem__(self, name):
        return self.workers.get(name) or self.workers.setdefault(name, ScriptedWorker(self, name))

    def ask(self, send):
        requester = object()
        self.decide(lambda: send(requester))
        self.run()
        return self.answers.pop(requester)

    def describe(self, **fields):
        return self.ask(lambda requester: operations.describe(self.queue, requester, DescribeQueue(**fields), "n"))

    def counts(self):
        """The counts that are not 0."""
        reply = self.describe()
        names = ("waiting", "delayed", "leased", "dead", "lost")
        return {name: getattr(reply, name) for name in names if getattr(reply, name)}

    def jobs(self, state="dead", limit=1000):
        found, request = [], ListJobs(state=state, limit=limit, saves_records=True)
        while True:
            reply = operations.list_jobs(self.queue, request)
            found += reply.jobs
            if reply.next is None:
                return found
            request.start = reply.next

    def alter(self, action, *offsets, **fields):
        jobs = [JobId(topic="t", offset=offset) for offset in offsets] or None
        request = AlterJobs(action=action, jobs=jobs, **fields)
        return self.ask(lambda requester: operations.alter_jobs(self.queue, requester, request)).count

    def floor(self):
        return operations.floors(self.queue)["id of t", 0][0]


class ScriptedWorker:
    """Holds each job that it gets until it is told an outcome."""

    def __init__(self, world, name):
        self.world, self.name, self.number, self.in_hand = world, name, 0, {}

    def send(self, ack=(), retry=(), reject=(), release=(), delay=None, error="", **fields):
        """Returns how many records the decision wrote."""
        for job in (*ack, *retry, *reject, *release):
            self.in_hand.pop(job.receipt, None)
        self.number += 1
        request = Work(
            worker_id=self.name, number=self.number, holding=list(self.in_hand), ack=[job.receipt for job in ack],
            retry=[Failure(receipt=job.receipt, delay=delay, error=error) for job in retry],
            reject=[Failure(receipt=job.receipt, error=error) for job in reject],
            release=[Failure(receipt=job.receipt, delay=delay) for job in release if delay], **fields,
        )  # fmt: skip
        return self.world.decide(lambda: self.world.queue.work((self.name, self.number), request))

    def reply(self):
        """The reply to the newest request, if there is one."""
        reply = self.world.answers.get((self.name, self.number))
        if isinstance(reply, ZBrokerError):
            raise reply
        if reply is not None:
            self.in_hand.update({job.receipt: job for job in reply.jobs})
            for receipt in reply.lost:
                self.in_hand.pop(receipt, None)
        return reply

    def work(self, **fields):
        self.send(**fields)
        self.world.run()
        return self.reply()

    def take(self, count=1, **fields):
        return self.work(max_jobs=count, **fields).jobs

    def values(self, count=1, **fields):
        return [job.value for job in self.take(count, **fields)]

    def drain(self, **fields):
        """Takes and acknowledges jobs until there is none; returns them."""
        found = []
        while jobs := self.take(1000, **fields):
            found += jobs
            self.work(ack=jobs)
        return found
