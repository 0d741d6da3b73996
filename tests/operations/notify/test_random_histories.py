"""Real senders in simulated time, with models of the URLs, the groups and the table.

Each alarm and each lasting problem is named at each URL that some copy reaches. Nothing is resolved while it lasts.
"""

import random
import re
from contextlib import nullcontext

import pytest

from zbroker.client.records import ClusterDescription, Finding, NodeDescription, Record
from zbroker.operations.notify import sender
from zbroker.operations.notify.context import Context, NotifySettings
from zbroker.operations.notify.pacing import STAND_ASIDE_S, Pacer
from zbroker.operations.notify.problems import observe_cluster, observe_outage
from zbroker.operations.notify.reporting_nodes import ReportingNodes
from zbroker.operations.notify.splitting import NotDelivered, Refused, Splitter

STEP_S = 10
NODES = ("hall", "store", "office")
SEEDS_IN_CI = 3


class Url:
    """A service whose limit the senders do not know, with the URL's row of the table and its group."""

    topic = "zbroker.notify.id"
    lock = nullcontext

    def __init__(self, chance):
        self.bytes_max = chance.choice([300, 4096, 100_000])
        self.unreachable_from = chance.sample(NODES, chance.randrange(3))
        self.is_down = False
        self.alarms = set()
        self.open = set()
        self.ledger = {}
        self.committed = 0
        self.owner = None

    def read(self):
        return dict(self.ledger)

    def write(self, ledger):
        self.ledger = dict(ledger)


class Route:
    """The destination of one copy for one URL."""

    name = "URL"

    def __init__(self, plant, copy, url):
        self.plant = plant
        self.copy = copy
        self.url = self.id = url
        self.sender = sender.Sender(copy.context, self, [])
        self.joins_at = 0
        self.offsets = []

    def fits(self, _message):
        return True

    def send(self, message):
        url = self.url
        body = message.body
        if url.is_down or self.copy.node in (*url.unreachable_from, self.plant.cut_off):
            raise NotDelivered("no route")
        if len(body.encode()) > url.bytes_max or "banned" in body:
            raise Refused("400")
        url.alarms |= {int(number) for number in re.findall(r"(?:#|offset )(\d+)", body)}
        assert "no node answers" not in body, "an outage that never was"
        for label, name in re.findall(r"^(\w+).*: (fault-\d+)", body, re.MULTILINE):
            if label in ("Resolved", "Happened"):
                assert name not in self.plant.faults, "resolved while it lasts"
                url.open.discard(name)
            else:
                url.open.add(name)


class Copy:
    def __init__(self, plant, node):
        self.node = node
        self.context = Context(plant.settings, None, len, len, "plant")
        self.reporting_nodes = ReportingNodes()
        self.routes = [Route(plant, self, url) for url in plant.urls]


class Plant:
    def __init__(self, seed):
        self.chance = random.Random(seed)
        self.settings = NotifySettings("", 10, 30, {}, (), None, None, self.chance.choice([None, 300]))
        self.now = 0
        self.urls = [Url(self.chance) for _ in range(2)]
        self.copies = {node: Copy(self, node) for node in NODES}
        self.dead = self.cut_off = None
        self.log = []
        self.faults = {}

    def disturb(self):
        chance = self.chance
        node = chance.choice(NODES)
        match chance.randrange(18):
            case 0 | 1:
                for _ in range(chance.choice([1, 3, 120])):
                    text = chance.choices(["жар", "жар" * 80, "banned"], [40, 1, 1])[0]
                    value = f"#{len(self.log)} {text}".encode()
                    self.log.append(Record("alarms", 0, len(self.log), 0, b"%d" % chance.randrange(9), value, ()))
            case 2 | 3:
                for number in range(chance.choice([1, 1, 8])):
                    name = f"fault-{self.now + number}"
                    code, subject = chance.choice([("service_failing", f"{name}@{node}"), ("records_lost", name)])
                    self.faults[name] = (node, Finding(code, subject, name, "", True))
            case 4:
                self.faults = {name: fault for name, fault in self.faults.items() if chance.random() < 0.5}
            case 5:
                self.copies[node] = Copy(self, node)
            case 6 | 7:
                self.dead, self.cut_off = chance.choice([(node, None), (None, node), (None, None)])
                if self.dead:
                    self.copies[node] = Copy(self, node)
            case 8:
                chance.choice(self.urls).is_down = chance.random() < 0.5

    def step(self):
        self.now += STEP_S
        up = [node for node in NODES if node not in (self.dead, self.cut_off)]
        nodes = [
            NodeDescription(node, node, 1, alive=node in up, software="1" if node in up else None) for node in NODES
        ]
        findings = [finding for node, finding in self.faults.values() if node in up]
        cluster = ClusterDescription("id", "plant", up[0], 0, nodes, findings=findings, can_lose=0)
        for number, url in enumerate(self.urls):
            self._consume(url, [self.copies[node].routes[number] for node in up])
        for node in self.chance.sample(NODES, len(NODES)):
            copy = self.copies[node]
            if node == self.dead:
                continue
            copy.context.cluster_id = "id" if node in up else None
            seen = observe_outage("timed out")
            if node in up:
                seen = observe_cluster(cluster, copy.reporting_nodes, node, expects_findings=True)
            for route in copy.routes:
                route.sender.observe(seen, self.now)
                route.sender.step()

    def _consume(self, url, routes):
        members = [route for route in routes if route.joins_at <= self.now]
        if not members:
            return
        if url.owner not in members:
            url.owner = self.chance.choice(members)
            url.position = url.committed
        owner = url.owner
        owner.sender.add_records(self.log[url.position :])
        owner.offsets += range(url.position, len(self.log))
        url.position = len(self.log)
        url.committed = min(owner.offsets[owner.sender.records_delivered :], default=url.position)
        assert url.alarms.issuperset(range(url.committed)), "committed but not named"
        if owner.sender.should_hand_over and len(members) > 1:
            owner.sender.drop_records()
            owner.offsets = []
            owner.joins_at = self.now + STAND_ASIDE_S

    def is_told(self):
        return all(url.committed == len(self.log) and url.open == self.faults.keys() for url in self.urls)


def run(seed, monkeypatch):
    plant = Plant(seed)
    monkeypatch.setattr(sender, "monotonic", lambda: plant.now)
    monkeypatch.setattr(sender, "SharedLedger", lambda _context, _topic, url: url)
    for _ in range(60):
        plant.disturb()
        plant.step()
    plant.dead = plant.cut_off = None
    for url in plant.urls:
        url.is_down = False
    for _ in range(1000):
        plant.step()
        if plant.is_told():
            break
    assert plant.is_told(), "never told"


@pytest.mark.parametrize("seed", range(SEEDS_IN_CI))
def test_everything_is_named_and_nothing_is_resolved_early(seed, monkeypatch):
    run(seed, monkeypatch)


@pytest.mark.long
@pytest.mark.parametrize("first", range(0, 1000, 100))
def test_a_thousand_histories(first, monkeypatch):
    for seed in range(first, first + 100):
        print("seed", seed)
        run(seed, monkeypatch)


def count_all_as_named(splitter, items, compose, send_first=Splitter.send_first):
    send_first(splitter, items, compose)
    return compose(items)


@pytest.mark.parametrize(
    ("owner", "method", "mistake", "noticed"),
    [
        (Splitter, "send_first", count_all_as_named, "committed but not named"),
        (ReportingNodes, "observe", lambda *_: lambda *_: True, "resolved while it lasts"),
        pytest.param(Pacer, "should_hand_over", lambda *_: False, "never told", marks=pytest.mark.long),
    ],
)
def test_a_mistake_is_noticed(owner, method, mistake, noticed, monkeypatch):
    def search():
        for seed in range(20):
            run(seed, monkeypatch)

    monkeypatch.setattr(owner, method, mistake)
    with pytest.raises(AssertionError, match=noticed):
        search()
