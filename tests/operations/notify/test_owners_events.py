"""Three real nodes that run `zbroker notify` as a service go through an owner's ordinary events.

An event that needs a person sends one message, and one more when it is over. Any other event sends none. Each series
ends with an event that sends messages, so a false alarm of an earlier event has had its time.
"""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import pytest
from services.plant_files import python, reload, set_services
from support.inboxes import Webhook
from support.patience import PATIENCE

from zbroker.errors import InvalidRequest
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import ClusterProcesses, wait_for

pytestmark = [pytest.mark.processes, pytest.mark.slow]

IDLE = "import time; time.sleep(3600)"


class Plant:
    """The nodes, the titles that the owner has been sent, and services of which `camera` runs only on node1."""

    def __init__(self, cluster, inbox, after):
        self.cluster = cluster
        self.nodes = cluster.nodes
        self.inbox = inbox
        self.expected = []
        self.services = {
            "notify": {"zbroker": f"notify {inbox.url} --after {after}", "nodes": "all"},
            "camera": python(IDLE, nodes=["node1"]),
            "labels": python(IDLE, nodes="all"),
            "scales": python(IDLE, one_of=["node2", "node3"]),
        }
        for node in self.nodes.values():
            set_services(node, self.services, shared=True)
        self.boot()

    def boot(self):
        """Starts the nodes that are down, and waits for them."""
        self.cluster.start(PATIENCE).wait_until_healed(PATIENCE)
        wait_for(self._all_copies_watch, PATIENCE, "the copies of notify")

    def _all_copies_watch(self):
        with contextlib.suppress(InvalidRequest):
            copies = self.cluster.admin.describe_service("notify")
            return len(copies) == 3 and all("watching cluster" in str(copy.output) for copy in copies)
        return False

    def edit(self, names, **entries):
        for name in names:
            set_services(self.nodes[name], self.services | entries, shared=True)
        with ThreadPoolExecutor() as pool:
            list(pool.map(reload, (self.nodes[name] for name in names)))

    @property
    def messages(self):
        """The messages, without the true reports of a test machine that is overloaded."""
        return [message for message in self.inbox.messages if "node_busy" not in message.title]

    def expect(self, title):
        """Waits for one more message, checks all titles so far, and returns the message's body."""
        self.expected.append(title)
        wait_for(lambda: len(self.messages) >= len(self.expected), 2 * PATIENCE, f"the message {title!r}")
        titles = [message.title.removeprefix("zbroker test: ").partition("@")[0] for message in self.messages]
        assert titles == self.expected, self.messages
        return self.messages[-1].body


@contextlib.contextmanager
def running_plant(folder, after):
    cluster_key(folder / "cluster.key").write()
    cluster = ClusterProcesses(folder, key=folder / "cluster.key")
    with Webhook() as inbox, contextlib.closing(cluster):
        yield Plant(cluster, inbox, after)


def quick_restart(plant):
    plant.cluster.kill("node2")
    plant.boot()


def rolling_restart(plant):
    for name in plant.nodes:
        assert plant.cluster.stop(name, PATIENCE) == 0
        plant.boot()


def changed_entry_is_reloaded(plant):
    plant.services["labels"] = python(f"{IDLE}; pass", nodes="all")
    plant.edit(plant.nodes)


def owner_stops_a_service(plant):
    plant.cluster.admin.stop_service("scales", PATIENCE)


def power_cut_of_all(plant):
    for name in plant.nodes:
        plant.cluster.kill(name)
    plant.boot()


def machine_stays_down(plant):
    plant.cluster.kill("node1")
    body = plant.expect("node_down node1")
    findings = {(one.code, one.subject): one for one in plant.cluster.admin.cluster().findings}
    assert f"also: {findings['service_not_running', 'camera'].sentence}" in body


def machine_comes_back(plant):
    plant.boot()
    plant.expect("resolved: node_down node1")


def one_line_differs(plant):
    differing = {name: plant.services[name] | python(f"{IDLE}; 250") for name in ("labels", "scales")}
    plant.edit(["node3"], **differing)
    assert "also: the nodes' files differ in the service scales" in plant.expect("services_differ labels")
    plant.edit(["node3"])
    plant.expect("resolved: services_differ labels")


def service_keeps_crashing(plant):
    plant.edit(plant.nodes, printer=python("raise SystemExit(3)", nodes="all"))
    assert plant.expect("service_failing printer").count("keeps ending") == 3
    plant.edit(plant.nodes)
    plant.expect("resolved: service_failing printer")


def two_of_three_are_down(plant):
    """Each copy that runs may report an outage. One copy is left here."""
    for name in ("node2", "node3"):
        plant.cluster.kill(name)
    plant.expect("unavailable")
    plant.boot()
    plant.expect("resolved: unavailable")


def test_a_stopped_service_sends_nothing_and_a_machine_that_is_down_sends_one_message(tmp_path):
    """`--after` has to outlast the 5 s after which a service counts as running nowhere."""
    with running_plant(tmp_path, after="8s") as plant:
        owner_stops_a_service(plant)
        machine_stays_down(plant)


@pytest.mark.long
@pytest.mark.timeout(1500)
def test_each_ordinary_event_sends_what_the_owner_needs(tmp_path):
    """`--after` has to outlast a node's restart on a busy machine, which makes this test long."""
    events = (
        quick_restart,
        changed_entry_is_reloaded,
        machine_stays_down,
        machine_comes_back,
        rolling_restart,
        service_keeps_crashing,
        two_of_three_are_down,
        owner_stops_a_service,
        power_cut_of_all,
        one_line_differs,
    )
    with running_plant(tmp_path, after="30s") as plant:
        for event in events:
            print(event.__name__)
            event(plant)
