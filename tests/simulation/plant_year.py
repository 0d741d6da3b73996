"""A plant's simulated year: devices, cron jobs, topics, groups, queues and users come and go, and nodes restart.

Each day has a shift of a few simulated seconds. The night is skipped: the cluster's run time and the wall clocks jump
by a day, so that retention and expiry work as in a real year. Monotonic clocks do not jump, and no session ends by it.
Weeks and months repeat themselves, so the same day of two months can be compared.

A restart would hide what a node has piled up. So one node, the *veteran*, runs and is the controller from the second
week to the end, and the clients of `lasting_clients` never end.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import Any

from simulation.census import census
from simulation.invariants import Invariants
from simulation.transaction_apps import CoreApp, Steps
from simulation.transaction_invariants import Place, TransactionObserver

from zbroker.client.consumer.consumer_settings import ConsumerSettings
from zbroker.client.consumer.fetch_collector import FetchCollector
from zbroker.client.consumer.fetcher import Fetcher
from zbroker.client.consumer.subscription import SubscriptionState
from zbroker.core.log import file_names
from zbroker.core.log.journal import frames
from zbroker.errors import ZBrokerError
from zbroker.protocol import messages
from zbroker.testing.simulator.clients import REQUEST_TIMEOUT, SimulatedAdmin, SimulatedClient, SimulatedProducer
from zbroker.testing.simulator.cluster import CLUSTER_KEY, Machine, SimulatedCluster
from zbroker.testing.simulator.group_members import GroupDeliveries, SimulatedMember
from zbroker.testing.simulator.history import History
from zbroker.testing.simulator.queue_workers import SimulatedWorker
from zbroker.testing.simulator.timeline import MS

DAY_MS = 86_400_000
WEEK = 7
MONTH = 4 * WEEK
"""Days."""
PATIENCE = 30.0
"""Simulated seconds for each step of a day."""
LOT_DAYS = 3
DEVICE_DAYS = 5
PACE = (200 * MS, 300 * MS)
NEW_JOURNAL = frames.PATH + file_names.TEMPORARY


@dataclass
class Month:
    """What was measured in one month.

    Attributes:
        weeks: for each week, what there was at its end: objects, entries, files and stored bytes, by name.
        records, written: records that were acknowledged, and bytes that all nodes wrote to their disks, but for those
            of `Plant.journal_fills`.
    """

    weeks: list[Counter[str]]
    records: int
    written: int


class Dashboard(SimulatedClient):
    """A consumer without a group, which reads every lot's topic."""

    def __init__(self, name: str, cluster: SimulatedCluster) -> None:
        super().__init__(name, cluster)
        self.received = 0
        self.errors: list[ZBrokerError] = []
        self.is_polling = True
        settings = ConsumerSettings(
            topics=("lot.*",), partitions=None, start="earliest", starts={}, on_out_of_range="raise",
            fetch_bytes=4000, buffer_bytes=20_000, request_timeout=REQUEST_TIMEOUT, until_end=False,
        )  # fmt: skip
        self.fetcher = Fetcher(settings, self.network, self.metadata, SubscriptionState(), self.rng.random)
        self._collector = FetchCollector(self.fetcher.subscription, self.fetcher.buffer, self.wake_soon, float)
        self.fetcher.begin(self.now)

    def step(self) -> float | None:
        """See `SimulatedClient`."""
        wanted = self.fetcher.step(self.now)
        if self.is_polling:
            self._poll()
        return wanted

    def _poll(self) -> None:
        self.fetcher.subscription.next_call()
        try:
            self.received += len(self._collector.collect(1000))
        except ZBrokerError as error:
            self.errors.append(error)
            self.fetcher.resume_after_errors(self.now, self._collector.raised)
            self._collector.raised = set()
            self.wake_soon()

    def on_push(self, push: messages.Push, body: bytes | None) -> None:
        """See `SimulatedClient`."""
        self.fetcher.on_push(None, push, body, self.now)


class Plant:
    """Three nodes and their clients. `live_month` lets the next month pass."""

    def __init__(self, seed: int) -> None:
        self.cluster = cluster = SimulatedCluster(seed, 3, keys=True)
        self.day = 0
        self.journal_fills: Counter[tuple[str, int]] = Counter()
        """The bytes that have filled new journals, by node and start.

        They are the cost of a start, not of records. A node fills its journal when it first needs one, which may be
        weeks after its start, and one journal is more than all else that the plant writes in a month.
        """
        self._records = 0
        self._lot_records = 0
        self._written = 0
        for machine in cluster.machines.values():
            self._count_writes(machine)
        cluster.form()
        self._admin = SimulatedAdmin("admin", cluster)
        # Without a retention, these logs would grow by design.
        self._admin.create_topic("readings", partitions=2, retention="7d")
        self._admin.create_topic("state", cleanup="compact")
        self._admin.create_topic("jobs", retention="7d")
        self._bookings = Place("bookings", self._admin.create_topic("bookings", retention="7d"), 0)
        self._line = self._producer("line")
        self._dashboard = Dashboard("dashboard", cluster)
        self._archiver = self._member("archiver", "archive", ("readings", "lot.*"))
        self._worker = SimulatedWorker("worker", cluster, "work", ("jobs",))
        self._bookkeeper = self._transactional("bookkeeper")
        self._devices: list[SimulatedProducer] = []
        self._veteran = self._controller()

    @property
    def lasting_clients(self) -> dict[str, object]:
        """The cores of the clients that run all year."""
        return {
            "producer": self._line.sender,
            "transactional producer": self._bookkeeper.sender,
            "consumer": self._dashboard.fetcher,
            "member": self._archiver.coordinator,
            "worker": self._worker.loop,
        }

    def live_month(self) -> Month:
        """Lets four weeks pass."""
        self._records = 0
        self._written = 0
        weeks = []
        for _ in range(MONTH):
            self._live_day()
            if self.day % WEEK == 0:
                weeks.append(self._measure())
        assert not self._dashboard.errors
        assert self._controller() is self._veteran
        return Month(weeks, self._records, self._written)

    # A day ---

    def _live_day(self) -> None:
        self._skip_night()
        self._change_lot()
        self._change_device()
        self._send_readings()
        self._run_cron_jobs()
        if self.day % WEEK == 2:
            self._restart_node()
        self._wait(lambda: self._dashboard.received == self._lot_records, "the dashboard has every record, once")
        self._wait(lambda: len(self._worker.attempts) > self.day, "the job is done")
        self.day += 1

    def _skip_night(self) -> None:
        self._controller().broker.quorum.cluster_clock.offset += DAY_MS
        for machine in self.cluster.machines.values():
            machine.wall_offset += DAY_MS
        self.cluster.run(1.5)

    def _change_lot(self) -> None:
        """Each lot has a topic and a queue for a few days."""
        lot = f"lot.{self.day:03}"
        self._admin.create_topic(lot)
        self._admin.call(messages.DeclareQueue(queue=lot, topics=[lot]))
        if self.day >= LOT_DAYS:
            finished = f"lot.{self.day - LOT_DAYS:03}"
            self._change(messages.DeleteQueue, queue=finished)
            self._admin.delete_topic(finished)

    def _change_device(self) -> None:
        """Each device is a user of its own, and is replaced after a few days."""
        name = f"device-{self.day:03}"
        user = messages.User(name=name, keys=(name.ljust(40, "0"),), write=("readings",), rate=1 << 20)
        retired = [self._devices.pop(0)] if len(self._devices) == DEVICE_DAYS else []
        for device in retired:
            self._end(device)
        version = self._controller().broker.metadata.users_version
        self._change(messages.AlterUsers, users=[user], removed=[each.name for each in retired], version=version)
        self._wait(lambda: all(each.broker.authorizer.knows(user.keys[0]) for each in self.cluster.up), "the key")
        self._devices.append(self._producer(name, user.keys[0]))

    def _send_readings(self) -> None:
        for number in range(3):
            sends = [device.put("readings", number % 2) for device in self._devices]
            sends.append(self._line.put(f"lot.{self.day:03}", 0))
            sends.append(self._line.put("state", 0, b"machine %d" % number))
            self._lot_records += 1
            self._await_delivery(sends)
        self._await_delivery([self._line.put("jobs", 0)])
        self._book(self._bookkeeper)

    def _run_cron_jobs(self) -> None:
        """Each run has a new producer id, a new transactional id, or a new group."""
        producer = self._producer(f"import-{self.day:03}")
        self._await_delivery([producer.put("readings", 0), producer.put("state", 0, b"import")])
        closing = self._transactional(f"closing-{self.day:03}")
        self._book(closing)
        report = self._member(f"report-{self.day:03}", f"report-{self.day:03}", ("readings",))
        self._wait(lambda: report.deliveries.processed and report.deliveries.checks, "the report has read")
        report.leave()
        self._wait(lambda: report.stopped, "the report has left its group")
        for client in (producer, closing, report):
            self._end(client)

    def _restart_node(self) -> None:
        """The controller fails in the first week. Later the other nodes take turns: stopped, killed or switched off."""
        week = self.day // WEEK
        others = [machine for machine in self.cluster.up if machine is not self._veteran]
        machine = others[week % 2] if week else self._veteran
        ends = (machine.lose_power, machine.kill, machine.stop, machine.lose_power)
        ends[week % 4]()
        self._wait(lambda: not machine.is_up, "the node is down")
        self.cluster.run(3)
        self._await_delivery([self._line.put("readings", number) for number in range(2)])
        self.cluster.form()
        self.cluster.run(7)  # it catches up, and gets its leaderships back
        if not week:
            self._veteran = self._controller()

    # Clients ---

    def _producer(self, name: str, key: str = CLUSTER_KEY) -> SimulatedProducer:
        producer = SimulatedProducer(name, self.cluster, History(), {})
        producer.key = key
        producer.sending = False
        return producer

    def _member(self, name: str, group: str, topics: tuple[str, ...]) -> SimulatedMember:
        return SimulatedMember(name, self.cluster, GroupDeliveries(), topics, group=group, pace=PACE, commits=0.0)

    def _transactional(self, name: str) -> CoreApp:
        return CoreApp(name, self.cluster, TransactionObserver(Invariants()), name)

    def _book(self, app: CoreApp) -> None:
        def transaction() -> Steps:
            yield from app.begin()
            yield from app.write([(self._bookings, [(None, b"booked")])])
            return (yield from app.end(commit=True))

        assert app.do(transaction(), PATIENCE), app.error
        self._records += 1

    def _await_delivery(self, sends: list[Any]) -> None:
        self._wait(lambda: all(each.ended >= 0 for each in sends), "the records have their outcome")
        assert all(each.outcome == "ok" for each in sends), sends
        self._records += len(sends)

    def _end(self, client: SimulatedClient) -> None:
        """Ends a client, and closes its connections."""
        client.stop()
        for machine in self.cluster.up:
            machine.process.subscribers.pop(client.name, None)

    def _change(self, request: type, **fields: Any) -> None:
        self._admin.call(request(request_id=self.cluster.new_id(), **fields))

    def _wait(self, condition: Any, what: str) -> None:
        self.cluster.run_until(condition, PATIENCE, f"day {self.day}: {what}")

    def _controller(self) -> Machine:
        (controller,) = (machine for machine in self.cluster.up if machine.broker.quorum.is_controller)
        return controller

    # Measuring ---

    def _count_writes(self, machine: Machine) -> None:
        write = machine.disk.write

        def count_and_write(path: str, position: int, buffers: Any) -> None:
            size = sum(map(len, buffers))
            if path == NEW_JOURNAL:
                self.journal_fills[machine.name, machine.starts] += size
            else:
                self._written += size
            write(path, position, buffers)

        machine.disk.write = count_and_write

    def _measure(self) -> Counter[str]:
        self.cluster.run(3)  # so that nothing is under way
        found: Counter[str] = Counter()
        for owner, root in {"node": self._veteran.broker, **self.lasting_clients}.items():
            found.update({f"{owner}: {name}": count for name, count in census(root).items()})
        for machine in self.cluster.up:
            self._count_files(machine, "", found)
        return found

    def _count_files(self, machine: Machine, folder: str, found: Counter[str]) -> None:
        for name in machine.disk.list(folder):
            path = f"{folder}/{name}".lstrip("/")
            size = machine.disk.size(path)
            if size < 0:
                found["disk: folders"] += 1
                self._count_files(machine, path, found)
            else:
                kind = f"{self._owner(path)} {name.rpartition('.')[2]}"
                found[f"disk: files of {kind}"] += 1
                found[f"disk: KiB of {kind}"] += size / 1024

    def _owner(self, path: str) -> str:
        """The topic that a file belongs to, with one name for all lots; else its top folder."""
        for topic in self._veteran.broker.metadata.topics.values():
            if topic.topic_id in path:
                return topic.name.partition(".")[0]
        return path.partition("/")[0]
