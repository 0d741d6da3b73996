"""A user with few rights erases in a cluster of three nodes with keys, and the gateways of every node follow."""

import contextlib

import pytest
import zmq
from click.testing import CliRunner
from gateways.kafka.kafka_clients import RawClient, values_in
from gateways.mqtt.test_nodes import Device
from gateways.plain.callers import Caller as PlainCaller
from gateways.web.callers import Caller, basic
from support.patience import PATIENCE
from support.rawclient import use_key

from zbroker import Producer
from zbroker.cli.root import cli
from zbroker.client.admin.partition_history import find_topic
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import ClusterProcesses, wait_for
from zbroker.testing.web import WebProcess

pytestmark = [pytest.mark.processes, pytest.mark.keyless("it has keys of its own")]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("keys")


@pytest.fixture(scope="module")
def cluster(folder):
    cluster_key(folder / "cluster.key").write()
    with ClusterProcesses(folder, key=folder / "cluster.key", kafka={}, plain=True, mqtt={}) as running:
        running.admin.create_topic("mqtt", 1)
        yield running.start_mqtt(PATIENCE)
        assert not any("Traceback" in node.said() for node in running.nodes.values())


def erase(cluster, key, *arguments):
    return CliRunner().invoke(cli, ["topic", "erase", *arguments, "--servers", cluster.servers, "--key", str(key)])


def test_the_errors_lead_to_the_rights_that_erasing_needs(cluster, folder):
    admin, key = cluster.admin, folder / "ada.key"
    admin.create_topic("meters")
    admin.add_user("ada", key, manage="meters")
    arguments = "meters", "--from", "2026-03-02", "--once", "fix.csv"
    for right, name, option in ("group", "once:meters:*", "'once:meters:*'"), ("read", "meters", "meters"):
        assert f"`zbroker user allow ada --{right} {option}`" in erase(cluster, key, *arguments).output
        assert not find_topic(admin, "meters").erasures
        admin.allow("ada", **{right: name})
    with Producer(cluster.servers, key=folder / "cluster.key") as producer:
        producer.send("meters", b"1", timestamp=1_772_600_000_000)
    done = erase(cluster, key, *arguments)
    assert (done.exit_code, "warning" in done.output) == (0, False), done.output
    assert len(find_topic(admin, "meters").erasures) == 1


def test_no_gateway_of_any_node_serves_an_erased_record(cluster, folder):
    admin, key, nodes = cluster.admin, folder / "bob.key", cluster.nodes.values()
    admin.add_user("bob", key, manage="mqtt", read="mqtt", publish="#", subscribe="#")
    login = "bob", admin.set_password("bob")
    with contextlib.ExitStack() as stack:
        web = Caller(stack.enter_context(WebProcess(folder, cluster.servers, "--key", key)).port, basic(key))
        kafkas = [stack.enter_context(RawClient(node.kafka, key)) for node in nodes]
        panels = [stack.enter_context(Device(node.mqtt, node.name, login=login)) for node in nodes]
        context, plains = stack.enter_context(zmq.Context()), []
        for node in nodes:
            socket = stack.enter_context(context.socket(zmq.REQ))
            socket.linger, socket.rcvtimeo = 0, int(PATIENCE * 1000)
            use_key(socket, key)
            socket.connect(f"tcp://{node.plain}")
            plains.append(PlainCaller(socket))

        def fetch_all():
            return [values_in(one.fetch("mqtt", 0, max_wait_ms=10, min_bytes=1)) for one in kafkas]

        fetch_all()  # from now on, the gateways keep the pushed batches
        for number, name in enumerate(("jones", "smith", "young")):
            panels[0].publish(f"meters/{name}", b"%d" % number, retain=True)
        assert web.values("mqtt", from_="last-values") == [0, 1, 2]
        cursors = [one.read(one.token("consume", "mqtt", "from=earliest", "max=1"), 1)[0] for one in plains]
        wait_for(lambda: fetch_all() == [[b"0", b"1", b"2"]] * 3, PATIENCE, "all records")

        done = erase(cluster, key, "mqtt", "--record-key", "meters/smith")
        assert (done.exit_code, "warning" in done.output) == (0, False), done.output
        for panel in panels:
            panel.subscribe("meters/#")
        assert not any(b"1" in values for values in fetch_all())
        assert [one.read(cursor, 1)[1] for one, cursor in zip(plains, cursors, strict=True)] == [[b"2"]] * 3
        assert web.values("mqtt", from_="last-values") == [0, 2]
        for panel in panels:
            panel.wait_for("meters/young", b"2")
            assert [name for name, _ in panel.messages] == ["meters/jones", "meters/young"]
        wait_for(lambda: find_topic(admin, "_mqtt").erasures, PATIENCE, "the request to compact the table")
