"""Producers that write a topic with a schema, and now and then a value that does not fit.

The history shows whether the other records are stored once and in order, and that no refused record is stored.
"""

from __future__ import annotations

from zbroker.protocol import messages
from zbroker.testing.simulator.clients import SimulatedAdmin, SimulatedConsumer, SimulatedProducer
from zbroker.testing.simulator.cluster import SimulatedCluster
from zbroker.testing.simulator.history import History
from zbroker.testing.simulator.timeline import SECOND

CHECKED = "checked"
SCHEMA = messages.TopicSchema('{"properties": {"celsius": {"type": "number"}}}')
MISFIT = b'"n/a"'
MISFIT_SHARES = (0.01, 0.1, 0.5)
DONE_SECONDS = 30.0


class Thermometer(SimulatedProducer):
    """Sends readings, of which a share does not fit."""

    misfit_share = 0.0

    def new_value(self, label: str) -> bytes:
        celsius = MISFIT if self.rng.random() < self.misfit_share else b"21.5"
        return b'{"id":"%b","celsius":%b}' % (label.encode(), celsius)


class SchemaWorkload:
    """In half of the runs the schema is there from the start. In the others it is set while records are in flight."""

    def __init__(self, cluster: SimulatedCluster, admin: SimulatedAdmin, history: History) -> None:
        rng = cluster.new_random("schema")
        self._cluster = cluster
        self._history = history
        self._topic_id = admin.create_topic(CHECKED, partitions=1)
        request = messages.AlterTopic(name=CHECKED, schema=SCHEMA)
        self._is_there_from_start = rng.random() < 0.5
        if self._is_there_from_start:
            admin.call(request)
            cluster.run_until(self._all_know_schema, 10, "all nodes have the schema")
        else:
            cluster.timeline.after(rng.randrange(5 * SECOND), lambda: admin.request(request, lambda _: None))
        self._producers = [
            Thermometer(f"s{number}", cluster, history, {CHECKED: 1}, linger=linger)
            for number, linger in enumerate((0.005, 0.0))
        ]
        for producer in self._producers:
            producer.misfit_share = rng.choice(MISFIT_SHARES)
        self.refused = 0

    def _all_know_schema(self) -> bool:
        topics = [machine.broker.metadata.topics.get(self._topic_id) for machine in self._cluster.up]
        return all(topic is not None and topic.schema is not None for topic in topics)

    def finish(self) -> list[str]:
        """Has a healed cluster take a last record from each producer, reads the topic, and returns what is wrong."""
        cluster = self._cluster
        last = []
        for producer in self._producers:
            producer.sending = False
            producer.misfit_share = 0.0
            last.append(producer.put(CHECKED, 0))
            producer.wake_soon()
        cluster.run_until(lambda: all(each.is_idle for each in self._producers), DONE_SECONDS, "readings are sent")
        problems = [f"after healing, {send} was not taken" for send in last if send.outcome != "ok"]
        end = max(send.offset for send in last) + 1
        reader = SimulatedConsumer("readings", cluster, self._history, (CHECKED,))
        cluster.run_until(lambda: max(reader.positions.values(), default=0) >= end, DONE_SECONDS, "readings are read")
        names = {producer.name for producer in self._producers}
        for send in (send for send in self._history.sends if send.client in names):
            is_misfit = MISFIT in send.value
            if send.error == "invalid_record":
                self.refused += 1
                if not is_misfit:
                    problems.append(f"a misfit has taken {send} with it")
        stored = self._history.seen().get(f"{self._topic_id}/0", {}).values()
        if self._is_there_from_start:
            problems += [f"the misfit {value!r} is stored" for value in stored if MISFIT in value]
        return problems
