"""A cluster in simulated time whose services' processes are only names."""

from zbroker.core.metadata.health.service_checks import FailingService
from zbroker.protocol.messages import ServiceCopy
from zbroker.protocol.peer_messages import DeclaredService, ServiceReport
from zbroker.testing.simulator.cluster import SimulatedCluster

NODES = ["n1", "n2", "n3"]


def one_of(name, nodes=NODES):
    return DeclaredService(name=name, nodes=nodes, one_of=True, is_shared=True)


class Host:
    """A service starts as soon as it may, and needs `stop_ms` to end. A service in `broken` fails instead.

    Attributes:
        head_start: ms that are added to the age of each process.
    """

    def __init__(self, process, services, broken, on_start):
        self.services = services
        self.is_leaving = False
        self.stop_ms = 500
        self.starts = 0
        self.head_start = 0
        self.stopped = None
        self._broken = broken
        self._on_start = on_start
        self._process = process
        self._until = {}
        self._granted = {}
        self._started_at = {}

    @property
    def _now(self):
        return self._process.now

    @property
    def running(self):
        alive = (name for name, until in self._until.items() if self._now < until + self.stop_ms)
        return sorted(set(alive) - self._broken)

    @property
    def wanted(self):
        return {name for name, until in self._granted.items() if self._now < until}

    def report(self):
        held = sorted({*self.running, *self.wanted})
        return ServiceReport(services=self.services, held=held, is_leaving=self.is_leaving)

    def grant(self, names, until, start_until):
        if self.stopped is None:
            return
        running = self.running
        self._granted = {name: until for name in names if name not in self.stopped}
        self._until = {name: min(self._until[name], self._now) for name in running}
        for name in sorted(self.wanted - self._broken):
            if name in running:
                self._until[name] = until
            elif self._now < start_until:
                self._on_start(name)
                self.starts += 1
                self._started_at[name] = self._now
                self._until[name] = until

    def set_stopped(self, names):
        self.stopped = names

    def crash(self):
        self._until.clear()

    def copies(self, *, include_output):
        ages = {name: self._now - self._started_at[name] + self.head_start for name in self.running}
        return [ServiceCopy(name=name, state="running", pid=1, age=age) for name, age in ages.items()]

    def on_cluster_ready(self):
        pass

    def waiting(self):
        return {}

    def failing(self):
        return [FailingService(name, "ended with status 1", False) for name in sorted(self.wanted & self._broken)]

    def wrong_file(self):
        return ""


class Plant:
    def __init__(self, files, seed=1, **settings):
        self.cluster = SimulatedCluster(seed, 3, **settings)
        self.files = files
        self.hosts = {}
        self.broken = {node: set() for node in NODES}
        self.needless_starts = []
        """Starts on a node that the cluster has given up, beside a copy on another node."""
        for node in NODES:
            self.start(node)
        self.cluster.run(5)

    def start(self, node):
        machine = self.cluster.machines[node]
        machine.start()
        host = Host(machine.process, self.files[node], self.broken[node], lambda name: self._on_start(node, name))
        self.hosts[node] = machine.broker.services.host = host

    def _on_start(self, node, name):
        newest = max((machine.broker.quorum for machine in self.cluster.up), key=lambda quorum: quorum.applied_offset)
        if not newest.cluster_state.is_up(node) and name in self.copies():
            self.needless_starts.append((self.cluster.now, node, name))

    def running(self):
        return {machine.name: self.hosts[machine.name].running for machine in self.cluster.up}

    def copies(self):
        return sorted(name for names in self.running().values() for name in names)

    def controller(self):
        return next(machine.name for machine in self.cluster.up if machine.broker.quorum.is_controller)

    def findings(self, code):
        return {one.subject: one for one in self.cluster.up[0].broker.health.findings() if one.code == code}

    def run_without_overlap(self, seconds):
        for _ in range(int(seconds * 10)):
            self.cluster.run(0.1)
            assert len(self.copies()) == len(set(self.copies()))
