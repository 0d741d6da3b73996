"""The parts that are clients of the cluster."""

from __future__ import annotations

import json
from collections import Counter
from typing import ClassVar

from gateways.kafka.kafka_clients import rdkafka
from plant.outcomes import GOES_ON, Event, Outcome, Promise, Round
from plant.part import LOSES_UNSAVED, PROGRAMS, REPORTS_LOST_WRITES, ZBROKER, Part, Reader, Relay, Writer, number_in

CLIENTS = PROGRAMS / "clients.py"

STARTS_AT_LATEST = Outcome(
    'With `start="latest"`, the consumer skips the records that were written before it started.',
    lost=(Round.EARLY, Round.MEANWHILE),
)
FINDS_NO_NODE = Outcome(
    "If no node answers when a watch starts, the watch fails after 10 s. Run the program as a service that restarts "
    "automatically.",
    says="ServersUnreachable",
    remedy=Part.restart_only,
)


class Producer(Writer):
    """After a restart it is given again what was not acknowledged."""

    name = "producer"
    title = "producer"
    promise = Promise.AT_LEAST_ONCE

    def set_up(self):
        self._messages = []

    def command(self):
        return [CLIENTS, "produce", self.name]

    def start(self):
        super().start()
        self._write(self._unacknowledged())

    def feed(self, messages):
        self._messages += messages
        if self.is_running:
            self._write(messages)

    def _write(self, messages):
        for message in messages:
            self.process.stdin.write(b"%b %b\n" % (message.key, message.value))

    def _unacknowledged(self):
        acknowledged = set(map(int, self.printed()))
        return [message for message in self._messages if message.number not in acknowledged]

    def is_settled(self):
        return not self._unacknowledged()


class Consumer(Reader):
    name = "consumer"
    title = "consumer without a group"
    promise = Promise.AT_MOST_ONCE
    outcomes: ClassVar = {
        Event.AWAY_10_DAYS: STARTS_AT_LATEST,
        Event.AWAY_60_DAYS: STARTS_AT_LATEST,
        Event.SITE_IMAGE: STARTS_AT_LATEST,
        Event.ALL_IMAGES: Outcome(
            "The consumer raises `Diverged`, and continues with the first new record.", says="Diverged.* consumer/"
        ),
        Event.RESTORE: Outcome(
            "The consumer raises `TopicChanged`, and then reads the topic from the beginning.",
            repeated=(Round.BEFORE,),
            says="TopicChanged.*restored from a backup",
        ),
        Event.NEW_TOPIC: Outcome(
            "The consumer raises `TopicChanged`, and then reads the topic from the beginning.", says="TopicChanged"
        ),
    }

    def rights(self):
        return {"read": self.name}

    def command(self):
        return [CLIENTS, "consume", self.name]

    def results(self):
        return list(map(int, self.printed()))

    def is_settled(self):
        return True


class Group(Reader):
    name = "group"
    title = "consumer in a group"
    promise = Promise.AT_LEAST_ONCE

    def command(self):
        return [CLIENTS, "consume_in_group", self.name]

    def results(self):
        return list(map(int, self.printed()))


class Worker(Reader):
    name = "worker"
    title = "queue worker"
    promise = Promise.AT_LEAST_ONCE
    keeps_order = False
    outcomes: ClassVar = {
        Event.AWAY_60_DAYS: GOES_ON,
        Event.NEW_TOPIC: Outcome(
            "The new topic does not belong to the queue until you declare the queue again.",
            says="has no topic 'worker'",
            remedy=lambda part: part.set_up(),
        ),
    }

    def set_up(self):
        self.plant.admin.declare_queue(self.name, self.name, lease="10s")

    def let_days_pass(self, days):
        """The queue keeps retention off its jobs."""

    def command(self):
        return [
            *ZBROKER,
            "work",
            self.name,
            "--queue",
            self.name,
            "--wait-for-cluster",
            "--",
            "sh",
            "-c",
            'echo "$(cat)"',
        ]

    def results(self):
        return list(map(number_in, self.printed()))

    def is_settled(self):
        queue = self.plant.admin.describe_queue(self.name)
        return not (queue.incomplete or queue.waiting or queue.leased or queue.delayed)


TABLE_GOES_BACK = Outcome(
    "The watch warns, and reports the older values and the lost keys as changes.",
    lost=(Round.UNSAVED,),
    says="table .watch. .* may have older values",
)


class Watch(Reader):
    """Each message is a key of the table. The results are the keys that the watch takes the table to have."""

    name = "watch"
    title = "table's watch"
    promise = Promise.EXACTLY_ONCE
    keeps_order = False
    outcomes: ClassVar = {
        Event.RESTORE: TABLE_GOES_BACK,
        Event.SITE_IMAGE: LOSES_UNSAVED,
        Event.ALL_IMAGES: TABLE_GOES_BACK,
        Event.POWER_CUT: FINDS_NO_NODE,
        Event.CLOCKS_AT_1970: FINDS_NO_NODE,
        Event.AWAY_60_DAYS: GOES_ON,
        Event.NEW_TOPIC: Outcome(
            "The watch reports the old keys as deleted.",
            lost=(Round.BEFORE,),
            says="table .watch. .* may have older values",
        ),
        Event.MORE_PARTITIONS: Outcome(
            "A table must have exactly one partition. Create the topic again with one partition.",
            lost=(Round.BEFORE, Round.MEANWHILE),
            says="so it is not a table",
            remedy=lambda part: part.recreate_topic(),
        ),
    }

    def rights(self):
        return {"read": self.name}

    def create_topic(self):
        self.plant.admin.create_topic(self.name, 1, cleanup="compact")

    def command(self):
        return [CLIENTS, "watch", self.name]

    def start(self):
        self.output.unlink(missing_ok=True)  # a watch begins with the whole table
        super().start()

    def feed(self, messages):
        for message in messages:
            self.plant.send(self.name, message.value, b"%d" % message.number, 0)

    def results(self):
        last_changes = dict(line.split() for line in self.printed())
        return [int(key) for key, change in last_changes.items() if change == "+"]

    def let_days_pass(self, days):
        """A table has no retention."""

    def is_settled(self):
        return True


class TransactionalLoop(Relay):
    name = "loop"
    title = "transactional loop"
    promise = Promise.EXACTLY_ONCE
    outcomes: ClassVar = {Event.RESTORE: REPORTS_LOST_WRITES}

    def command(self):
        return [CLIENTS, "transform", self.name]


class StreamApp(Relay):
    name = "app"
    title = "stream app"
    promise = Promise.EXACTLY_ONCE
    outcomes: ClassVar = {
        Event.RESTORE: REPORTS_LOST_WRITES,
        Event.NEW_TOPIC: Outcome(
            "The app stops because the old topic may have had unprocessed records. After `zbroker app skip`, the app "
            "continues and keeps its state.",
            says="was deleted and created again",
            remedy=Part.follow_advice,
        ),
        Event.AWAY_60_DAYS: Outcome(
            "Retention has deleted unprocessed records. After `zbroker app skip`, the app continues and keeps its "
            "state.",
            lost=(Round.EARLY,),
            says="offset [0-9]+ is not there",
            remedy=Part.follow_advice,
        ),
    }

    def rights(self):
        internal = f"_streams.{self.name}.*"
        return {
            "read": [self.name, internal],
            "write": [f"{self.name}.out", internal],
            "manage": internal,
            "group": self.name,
        }

    def set_up(self):
        super().set_up()
        self.variables["ZBROKER_STATE_DIR"] = str(self.folder / "state")

    def command(self):
        return [*ZBROKER, "app", "run", PROGRAMS / "counter.py", "--wait-for-cluster"]

    def results(self):
        """Also checks that the state has counted each result once."""
        records = self.stored(f"{self.name}.out")
        counts = Counter()
        for record in records:
            counts[record.key] += 1
            assert json.loads(record.value)["count"] == counts[record.key], record
        return [number_in(record.value) for record in records]

    def is_settled(self):
        return True  # it commits before it delivers


class KafkaClient(Relay):
    name = "kafka"
    title = "Kafka's consumer and producer"
    promise = Promise.AT_LEAST_ONCE
    outcomes: ClassVar = {
        Event.NEW_TOPIC: Outcome(
            "Kafka's consumers keep their offsets from the old topic. If the new topic has already reached these "
            "offsets, the consumers skip the records before them. The gateway's log shows how to read the skipped "
            "records.",
            partly_lost=(Round.MEANWHILE,),
            says="was created again while group kafka",
        ),
    }

    @property
    def said(self):
        """With the nodes' logs, where the gateways say what Kafka's protocol has no words for."""
        lines = [line for node in self.plant.nodes for line in node.log.read_text().splitlines()]
        return super().said + "\n".join(line for line in lines if "warning" in line and self.name in line)

    def command(self):
        settings = json.dumps(rdkafka(self.plant.gateways, self.key))
        return [
            PROGRAMS / "kafka_client.py",
            self.name,
            settings,
            self.plant.kafka_session_s,
            self.plant.kafka_commit_s,
        ]
