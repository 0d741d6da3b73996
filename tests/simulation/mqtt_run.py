"""One seed of MQTT servers and devices on three simulated nodes, with kills, freezes, cuts and power cuts.

`PYTHONPATH=tests python -m simulation.mqtt_run SEED` prints a seed's problems and the end of its trace.

======== ===========================================================================================================
rule     what must hold when all faults have ended
======== ===========================================================================================================
stored   each acknowledged message is in the log; with QoS 2, once
received each persistent subscriber has each of these messages; with QoS 2 on both ways, once; and in order
shared   the members of a shared subscription have each message; with QoS 2, once
retained a new subscriber gets each device's last retained message
session  no device finds its persistent session gone
will     the dead device's will is published, and no other
fence    no batch of a former server follows the moment at which its successor accepts clients
======== ===========================================================================================================
"""

from __future__ import annotations

import random
import sys
from collections import Counter
from functools import partial

from gateways.mqtt.machines import Lan
from simulation.mqtt_devices import KEEP_ALIVE_S, Device
from simulation.mqtt_servers import Servers

from zbroker.client.batch_records import records_of
from zbroker.gateways.mqtt.limits import Limits
from zbroker.gateways.mqtt.sessions.wills import GRACE_MIN_S
from zbroker.protocol import messages
from zbroker.protocol.batch import iter_batches
from zbroker.protocol.chunks import Batch
from zbroker.shared.mqtt.routes import OWN_TOPICS, Route
from zbroker.testing.simulator.clients import SimulatedAdmin, SimulatedProducer
from zbroker.testing.simulator.cluster import SimulatedCluster
from zbroker.testing.simulator.history import History
from zbroker.testing.simulator.timeline import MS

FAULTS = 3
KINDS = (
    "kill", "kill_server", "stop_server", "freeze", "freeze_server", "cut", "cut_server", "cut_power", "cut_all_power",
    "stall_disks",
)  # fmt: skip
ROUTES = (Route("plant/#", "readings"),)


class Run:
    """See the module. `problems` has the broken rules after `run`."""

    def __init__(self, seed, keep=400):
        self.problems = []
        self.faults = []
        self.cluster = cluster = SimulatedCluster(seed, 3, keys=False, keep=keep)
        self.rng = random.Random(f"{seed} mqtt")
        self.lan = Lan(cluster.timeline)
        limits = Limits(turn_deliveries=1) if seed % 2 else Limits()  # so that batches are also applied in parts
        self.servers = Servers(cluster, self.lan, routes=ROUTES, limits=limits)
        self._partitions = self.rng.choice((1, 2))
        self._generations = {}
        """By generation: the offsets up to which its server had read when it was seen active."""
        cluster.form()
        self._admin = SimulatedAdmin("admin", cluster)
        for name, settings in {**OWN_TOPICS, "readings": {"partitions": self._partitions}}.items():
            self._admin.create_topic(name, replicas=3, **settings)
        for node in cluster.names:
            self.servers.start(node)
        device = partial(Device, cluster=cluster, lan=self.lan)
        self.publishers = [
            device("oven", qos=2, retain=True), device("press", qos=2), device("scale", qos=1),
            device("meter", qos=1, is_persistent=False),
        ]  # fmt: skip
        self.exact = device("exact", filters={"plant/#": 2})
        self.plain = device("plain", filters={"plant/+": 1})
        self.members = [device(f"worker{number}", filters={"$share/work/plant/#": 2}) for number in (1, 2)]
        self.doomed = device("doomed")
        self.living = [*self.publishers, self.exact, self.plain, *self.members]
        self._history = History()
        self._app = SimulatedProducer("app", cluster, self._history, {"readings": self._partitions})
        self._app.sending = False

    def run(self):
        cluster = self.cluster
        cluster.run_until(lambda: all(one.is_ready for one in (*self.living, self.doomed)), 30, "devices connect")
        self._set_publishing(True)
        command = partial(self._app.put, "readings", 0, b"plant/app")
        cluster.timeline.repeat(self.rng, lambda: self._is_publishing, command, (100 * MS, 1500 * MS))
        dies_at = self.rng.randrange(FAULTS)
        for number in range(FAULTS):
            self._pass(self.rng.uniform(0.1, 1.5))
            if number == dies_at:
                self.doomed.die()
            self._fault()
        self._pass(1)
        self._set_publishing(False)
        self._settle()
        self._check()
        for server in self.servers.running.values():
            server.kill()
        return self

    def _set_publishing(self, is_publishing):
        self._is_publishing = is_publishing
        for device in self.publishers:
            device.is_publishing = is_publishing

    def _pass(self, seconds, until=lambda: False):
        end = self.cluster.now + seconds

        def is_over():
            for server in self.servers.active:
                log = server.server.active.parts.log
                self._generations.setdefault(log.claim.generation, log.applied())
            return self.cluster.now >= end or until()

        self.cluster.run_until(is_over, seconds + 1)

    # Faults ---

    def _fault(self):
        """Hits the active server as a rule. Half of the faults end just when a successor is active, which is worst."""
        rng = self.rng
        active = self.servers.active
        node = active[0].node if active and rng.random() < 0.7 else rng.choice(self.cluster.names)
        fault = getattr(self, f"_{rng.choice(KINDS)}")
        self.faults.append(f"{fault.__name__.strip('_')} {node}")
        self.cluster.trace.note("fault", self.faults[-1])
        fault(node)
        ends_early = rng.random() < 0.5
        self._pass(rng.uniform(0.2, 6), lambda: ends_early and set(self.servers.active) - set(active))
        self._heal()

    def _kill(self, node):
        self.cluster.machines[node].kill()
        self.servers.running[node].kill()

    def _kill_server(self, node):
        self.servers.running[node].kill()
        self.servers.start_soon(node)

    def _stop_server(self, node):
        self.servers.running[node].call(self.servers.running[node].server.stop)

    def _freeze(self, node):
        self.cluster.machines[node].freeze()
        self._freeze_server(node)

    def _freeze_server(self, node):
        self.servers.running[node].freeze()

    def _cut(self, node):
        self.cluster.isolate(node, f"{node}-mqtt")
        host = self.cluster.machines[node].host
        self.lan.cuts |= {
            frozenset((host, other.host)) for other in self.cluster.machines.values() if other.name != node
        }

    def _cut_server(self, node):
        """The server keeps its devices and its standbys, and its requests arrive only after the fault."""
        self.cluster.isolate(f"{node}-mqtt")

    def _cut_power(self, node):
        self.lan.unpowered.add(self.cluster.machines[node].host)
        self.cluster.machines[node].lose_power()
        self.servers.running[node].kill(silently=True)

    def _cut_all_power(self, _node):
        for node in self.cluster.names:
            self._cut_power(node)

    def _stall_disks(self, _node):
        for machine in self.cluster.machines.values():
            machine.stall_disk()

    def _heal(self):
        self.cluster.trace.note("fault", "ends")
        self.cluster.heal()
        self.lan.cuts.clear()
        self.lan.unpowered.clear()
        self.lan.wake()
        for node, server in self.servers.running.items():
            server.thaw()
            self.servers.start_soon(node)

    # The end ---

    def _settle(self):
        """Waits until everything is acknowledged, and then until every will is due."""
        self._pass(60, lambda: len(self.servers.active) == 1 and all(device.is_idle for device in self.living))
        if busy := [device.name for device in self.living if not device.is_idle]:
            self.problems.append(f"recovery: {busy} are not idle after a minute")
        self._pass(2 * KEEP_ALIVE_S)
        for server in self.servers.active:  # sitting out the grace would double the cost of a seed
            for pending in server.server.active.parts.wills._pending.values():
                pending.due -= GRACE_MIN_S
        self._pass(0.5)
        self.newcomer = Device("newcomer", self.cluster, self.lan, filters={"plant/#": 1})
        self._pass(10, lambda: self.newcomer.inbox)

    def _batches(self, topic, number):
        leader = self._admin.call(messages.Metadata(topics=[topic])).topics[0].partitions[number].leader
        batches = []
        while True:
            offset = batches[-1].header.next_offset if batches else 0
            bodies = []

            def on_reply(_request, _outcome, body, _now, bodies=bodies):
                bodies.append(body or b"")

            request = messages.Fetch(topic=topic, partition=number, offset=offset)
            self._admin.network.send(self._admin.addresses[leader], request, on_reply, now=self._admin.now, timeout=5)
            self._admin.wake_soon()
            self.cluster.run_until(bodies.__len__, 10, "a fetch")
            if not bodies[0]:
                return batches
            batches += [Batch(bodies[0], at, header) for at, header in iter_batches(bodies[0])]

    def _check(self):
        places = [("mqtt", 0), *(("readings", number) for number in range(self._partitions))]
        logs = {place: self._batches(*place) for place in places}
        records = [one for place, batches in logs.items() for batch in batches for one in records_of(batch, *place, 0)]
        stored = Counter(record.value for record in records)
        self.acknowledged = [payload for device in self.publishers for payload in device.acknowledged]
        self.acknowledged += [send.value for send in self._history.sends if send.outcome == "ok"]
        once = [payload for device in self.publishers if device.qos == 2 for payload in device.acknowledged]
        self._check_copies("stored", "the log", stored, once)
        self._check_copies("received", "exact", Counter(one.payload for one in self.exact.inbox), once)
        self._check_copies("received", "plain", Counter(one.payload for one in self.plain.inbox), [])
        shared = Counter(one.payload for member in self.members for one in member.inbox)
        self._check_copies("shared", "the members", shared, once)
        self._check_order()
        self._check_wills([record.key.decode() for record in records if record.topic == "mqtt"])
        self._check_fence(logs)
        last = [(self.publishers[0].topic, payload) for payload in self.publishers[0].acknowledged[-1:]]
        if (retained := [(one.topic, one.payload) for one in self.newcomer.inbox]) != last:
            self.problems.append(f"retained: found {retained}, expected {last}")
        self.problems += self.servers.errors + [problem for device in self.living for problem in device.problems]

    def _check_copies(self, rule, holder, copies, once):
        if lost := [payload for payload in self.acknowledged if not copies[payload]]:
            self.problems.append(f"{rule}: {holder} lacks {lost[:5]}")
        if doubled := [payload for payload in once if copies[payload] > 1]:
            self.problems.append(f"{rule}: {holder} has {doubled[:5]} twice")

    def _check_order(self):
        for subscriber in (self.exact, self.plain):
            for device in self.publishers:
                firsts = list(dict.fromkeys(one.payload for one in subscriber.inbox if one.topic == device.topic))
                if firsts != sorted(firsts, key=lambda payload: int(payload.partition(b":")[2])):
                    self.problems.append(f"received: {subscriber.name} has the messages of {device.name} out of order")

    def _check_wills(self, wills):
        if set(wills) != {"wills/doomed"}:
            self.problems.append(f"will: found {wills}, expected only that of the dead device")

    def _check_fence(self, logs):
        producer_id = self.servers.active[0].server.active.parts.log.claim.producer_id if self.servers.active else None
        for (topic, number), batches in logs.items():
            for header in (batch.header for batch in batches if batch.header.producer_id == producer_id):
                later = [ends for generation, ends in self._generations.items() if generation > header.producer_epoch]
                if any(header.base_offset >= ends[f"{topic}/{number}"] for ends in later):
                    self.problems.append(
                        f"fence: offset {header.base_offset} of {topic}/{number} is of a former server"
                    )


if __name__ == "__main__":
    run = Run(int(sys.argv[1]), keep=None).run()
    print(*[line for line in run.cluster.trace.lines if " from " not in line], *run.problems, sep="\n")
