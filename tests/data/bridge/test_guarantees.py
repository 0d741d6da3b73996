"""Each row of the table in `bridge --help`: the other side is slow or away, the leader is killed, the bridge is killed.

A bridge that is to be killed has a short `--timeout`, after which its group gives its partitions to the next one.
"""

from __future__ import annotations

import contextlib
import threading
import time

import pytest
import zmq
from support.bridges import Mosquitto, count, fill, numbers, query, row_count, stored, tcp, values, wait_for_position
from support.patience import PATIENCE

from zbroker import Admin, Producer
from zbroker.testing.lan import Lan, LanCluster, why_not
from zbroker.testing.nodes import ClusterProcesses, running_node, wait_for

SHORT = ("--timeout", "2")


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory):
    with ClusterProcesses(tmp_path_factory.mktemp("cluster"), session_timeout="5s", topics={"fsync": "never"}) as one:
        yield one


@pytest.fixture
def cluster(shared_cluster):
    shared_cluster.start().wait_until_healed(PATIENCE)
    return shared_cluster


@pytest.fixture
def servers(cluster):
    return cluster.servers


@pytest.fixture
def fragile(admin, name):
    """A topic that takes nothing while one of the three nodes is down."""
    return admin.create_topic(name, min_insync=3).name


def kill_leader(cluster, topic):
    cluster.kill(wait_for(lambda: cluster.leader_of(topic), PATIENCE))


def wait_for_count(admin, topic, least):
    wait_for(lambda: count(admin, topic) >= least, PATIENCE, f"{least} records in {topic}")


def send_all(socket, messages):
    for message in messages:
        socket.send(message)


def firsts(messages):
    """Without repeats."""
    return list(dict.fromkeys(messages))


@contextlib.contextmanager
def steady_flow(servers, topic, total, seconds):
    """Writes numbered records with ten keys in the background."""

    def write():
        with Producer(servers) as producer:
            for first in range(0, total, total // 100):
                part = range(first, first + total // 100)
                producer.send_many(topic, [b'{"n":%d}' % n for n in part], [b"k%d" % (n % 10) for n in part])
                time.sleep(seconds / 100)

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield
    finally:
        thread.join()


# Sources ---


def test_rep_loses_no_message_that_has_its_ok(cluster, admin, fragile, bridge, program):
    address = tcp()
    command = (f"rep:{address}", f"topic:{fragile}", "--bind")
    first = bridge(*command).ready()
    sender = program(zmq.DEALER, connect=address)

    def send(messages):
        for message in messages:
            sender.send_multipart([b"", message])

    def take_oks(wanted):
        assert [sender.recv_multipart() for _ in range(wanted)] == [[b"", b"OK"]] * wanted

    send(numbers(0, 500))
    kill_leader(cluster, fragile)
    while sender.poll(300):
        take_oks(1)
    send([b"waits"])
    assert not sender.poll(300), "an OK although the record cannot be committed"
    cluster.start()
    wait_for_count(admin, fragile, 501)
    assert values(cluster.servers, fragile) == [*numbers(0, 500), b"waits"]

    sender.close(0)
    sender = program(zmq.DEALER, connect=address)
    send(numbers(500, 1400))
    take_oks(100)
    first.kill()
    sender.close(0)
    second = bridge(*command).ready()
    sender = program(zmq.DEALER, connect=address)
    send(numbers(600, 1400))  # again, all that had no OK
    take_oks(800)
    assert second.stop() == 0
    assert firsts(values(cluster.servers, fragile)[501:]) == numbers(500, 1400)


@pytest.mark.parametrize("kind", ["pull", "sub"])
def test_pull_and_sub_lose_only_what_a_killed_bridge_had(kind, cluster, admin, fragile, bridge, program):
    address = tcp()
    sender = program(zmq.PUSH if kind == "pull" else zmq.XPUB, bind=address, sndhwm=0)
    if kind == "sub":
        sender.xpub_verbose = 1

    def start():
        started = bridge(f"{kind}:{address}", f"topic:{fragile}").ready()
        while kind == "sub" and sender.recv() != b"\1":
            pass
        return started

    first = start()
    send_all(sender, numbers(0, 5000))
    kill_leader(cluster, fragile)
    send_all(sender, numbers(5000, 10_000))
    cluster.start()
    wait_for_count(admin, fragile, 10_000)
    assert values(cluster.servers, fragile) == numbers(0, 10_000)

    send_all(sender, numbers(10_000, 15_000))
    first.kill()
    second = start()
    send_all(sender, numbers(15_000, 16_000))
    wait_for(lambda: values(cluster.servers, fragile)[-1] == b"15999", PATIENCE)
    assert second.stop() == 0
    later = list(map(int, values(cluster.servers, fragile)[10_000:]))
    assert later == sorted(set(later))
    assert later[-1000:] == list(range(15_000, 16_000))


@pytest.mark.long
def test_mqtt_messages_are_stored_at_least_once(cluster, admin, fragile, bridge, tmp_path):
    with Mosquitto(tmp_path) as broker:
        command = (f"{broker.url}/plant/#", f"topic:{fragile}")
        first = bridge(*command).ready()
        broker.publish("plant/oven", numbers(0, 300))
        kill_leader(cluster, fragile)
        broker.publish("plant/oven", numbers(300, 1500))  # more than the bridge takes without acknowledging
        cluster.start()
        wait_for_count(admin, fragile, 1500)
        assert values(cluster.servers, fragile) == numbers(0, 1500)

        kill_leader(cluster, fragile)
        broker.publish("plant/oven", numbers(1500, 1700))  # the bridge has them, and cannot store them
        first.kill()
        broker.publish("plant/oven", numbers(1700, 1800))
        broker.stop()
        second = bridge(*command).wait_to_say("keeps trying")
        cluster.start()
        broker.start()
        wait_for(lambda: b"1799" in values(cluster.servers, fragile), PATIENCE)
        assert second.stop() == 0
    assert firsts(values(cluster.servers, fragile)) == numbers(0, 1800)


# Sinks ---


def test_req_delivers_at_least_once(cluster, admin, topic, bridge, program):
    address = tcp()
    command = (f"topic:{topic}", f"req:{address}", "--group", topic)
    first = bridge(*command, *SHORT)
    wait_for_position(admin, topic, 0)  # or the next bridge would begin at its own `latest`
    fill(cluster.servers, topic, numbers(0, 300))
    worker, got = program(zmq.REP, bind=address), []  # it comes late

    def work(last):
        while last not in got:
            got.append(worker.recv())
            worker.send(b"done")

    work(b"100")
    kill_leader(cluster, topic)
    fill(cluster.servers, topic, numbers(300, 600))
    work(b"400")
    assert firsts(got) == numbers(0, 401)
    assert worker.recv() == b"401"
    first.kill()  # before the answer
    worker.send(b"too late")
    second = bridge(*command)
    work(b"599")
    assert second.stop() == 0
    assert firsts(got) == numbers(0, 600)
    wait_for_position(admin, topic, 600)


@pytest.mark.parametrize("kind", ["push", "pub"])
@pytest.mark.long_cases("push")
def test_push_and_pub_wait_for_a_slow_reader(kind, cluster, admin, topic, bridge, program):
    address, padding = tcp(), bytes(10_000)
    command = (f"topic:{topic}", f"{kind}:{address}", "--group", topic, "--from", "earliest", "--hwm", "10")
    fill(cluster.servers, topic, [padding] * 1500, numbers(0, 1500))  # more than the system's buffers hold
    first = bridge(*command).ready()
    wait_for_position(admin, topic, 0)
    reader = program(zmq.PULL if kind == "push" else zmq.SUB, bind=address, rcvhwm=10, rcvbuf=1 << 16)
    if kind == "pub":
        reader.subscribe(b"")

    def read(last):
        got = [int(reader.recv_multipart()[0])]
        while got[-1] != last:
            got.append(int(reader.recv_multipart()[0]))
        return got

    assert read(0) == [0]
    wait_for(lambda: admin.describe_group(topic).offsets[0].offset, PATIENCE)
    assert admin.describe_group(topic).lag > 0
    kill_leader(cluster, topic)
    fill(cluster.servers, topic, [b""] * 500, numbers(1500, 2000))
    assert read(1999) == list(range(1, 2000))
    assert first.stop() == 0

    second = bridge(*command, *SHORT)
    fill(cluster.servers, topic, [b""] * 500, numbers(2000, 2500))
    assert read(2499) == list(range(2000, 2500))
    second.kill()
    fill(cluster.servers, topic, [b""] * 500, numbers(2500, 3000))
    bridge(*command)
    got = read(2999)
    assert 2000 <= got[0] <= 2500
    assert got == list(range(got[0], 3000))


def test_records_reach_mqtt_at_least_once(cluster, topic, bridge, tmp_path):
    with Mosquitto(tmp_path) as broker:
        got = broker.subscribe("valves/#")
        command = (f"topic:{topic}", f"{broker.url}/valves/{{key}}", "--group", topic, "--from", "earliest")
        first = bridge(*command, *SHORT).ready()
        broker.stop()
        fill(cluster.servers, topic, numbers(0, 500), [b"v1"] * 500)
        first.wait_to_say("keeps trying")
        kill_leader(cluster, topic)
        fill(cluster.servers, topic, numbers(500, 1500), [b"v1"] * 1000)
        broker.start()
        wait_for(lambda: got, PATIENCE)
        first.kill()
        fill(cluster.servers, topic, [b"1500"], [b"v1"])
        second = bridge(*command)
        wait_for(lambda: ("valves/v1", b"1500") in got, PATIENCE)
        assert second.stop() == 0
    assert firsts(got) == [("valves/v1", number) for number in numbers(0, 1501)]


def copies(records):
    """By partition, what a copy keeps."""
    kept = [(one.partition, one.timestamp, one.key, one.value) for one in records]
    return sorted(kept, key=lambda one: one[0])


def test_a_copy_has_every_record_once_and_in_order(cluster, admin, name, bridge, shared_node):
    edge = shared_node.servers
    with Admin(edge) as edge_admin:
        edge_admin.create_topic(name, 3)
    admin.create_topic(name, 3, min_insync=3)
    command = (f"topic:{name}", f"topic:{name}", "--group", name, "--servers", edge, "--to-servers", cluster.servers)
    first = bridge(*command, *SHORT).ready()
    with steady_flow(edge, name, 30_000, seconds=3):
        wait_for_count(admin, name, 1000)
        kill_leader(cluster, name)  # now the sink takes nothing
        cluster.start()
        wait_for_count(admin, name, 10_000)
        first.kill()
        second = bridge(*command)
    wait_for_count(admin, name, 30_000)
    assert second.stop() == 0
    assert copies(stored(cluster.servers, name)) == copies(stored(edge, name))


@pytest.mark.long
def test_a_copy_outlasts_the_leader_of_its_source(cluster, admin, topic, bridge):
    admin.create_topic(f"copy.{topic}")
    copier = bridge(f"topic:{topic}", "topic:copy.{topic}", "--group", topic).ready()
    with steady_flow(cluster.servers, topic, 10_000, seconds=1):
        wait_for_count(admin, f"copy.{topic}", 1000)
        kill_leader(cluster, topic)
    wait_for_count(admin, f"copy.{topic}", 10_000)
    copier.stop()
    assert copies(stored(cluster.servers, f"copy.{topic}")) == copies(stored(cluster.servers, topic))


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("total", "seconds"), [(10_000, 5), pytest.param(100_000, 30, marks=pytest.mark.soak)])
def test_each_record_is_one_row_whatever_is_killed_or_frozen(total, seconds, cluster, admin, name, bridge, postgres):
    admin.create_topic(name, 3)
    command = (f"topic:{name}", f"sql:{postgres.url}", "--table", name, "--group", name)

    def wait_for_rows(share):
        wait_for(lambda: row_count(postgres.url, name) >= total * share, PATIENCE, f"{share:.0%} of the rows")

    first = bridge(*command, *SHORT).ready()
    with steady_flow(cluster.servers, name, total, seconds):
        wait_for_rows(0.05)
        postgres.kill()
        first.wait_to_say("keeps trying")
        postgres.start()
        wait_for_rows(0.15)
        kill_leader(cluster, name)
        wait_for_rows(0.25)
        first.kill()
        second = bridge(*command, *SHORT)
    wait_for_rows(1)
    wait_for(lambda: second.ready() and admin.describe_group(name).lag == 0, PATIENCE)

    # It is frozen with records in hand, which its successor then writes.
    postgres.kill()
    fill(cluster.servers, name, [b'{"n":%d}' % n for n in range(total, total + 100)])
    second.wait_to_say("keeps trying")
    second.freeze()
    postgres.start()
    third = bridge(*command)
    wait_for(lambda: row_count(postgres.url, name) == total + 100, PATIENCE)
    second.thaw()
    wait_for(lambda: len(admin.describe_group(name).members) == 2, PATIENCE)
    fill(cluster.servers, name, [b'{"n":%d}' % n for n in range(total + 100, total + 200)], numbers(0, 100))
    wait_for(lambda: row_count(postgres.url, name) >= total + 200, PATIENCE)
    assert (second.stop(), third.stop()) == (0, 0)
    assert query(postgres.url, f"select n from {name} order by n") == [(n,) for n in range(total + 200)]


@pytest.mark.keyless("the nodes of a LanCluster are two clusters here")
@pytest.mark.timeout(600)
@pytest.mark.parametrize("outage", [2, pytest.param(60, marks=pytest.mark.soak)])
@pytest.mark.long
def test_an_edge_node_that_was_cut_off_delivers_every_record_once(outage, name, bridge, shared_node, tmp_path):
    if reason := why_not():
        pytest.skip(reason)
    total = 2000 * outage
    with contextlib.ExitStack() as stack:
        lan = stack.enter_context(Lan(["edge", "central"]))
        central = stack.enter_context(LanCluster(tmp_path / "central", lan, ["central"]))
        with lan.inside("edge"):
            edge = stack.enter_context(running_node(tmp_path / "edge"))
            edge_admin = stack.enter_context(Admin(edge.servers, PATIENCE))
            edge_admin.create_topic(name, 2)
            sites = ("--servers", edge.servers, "--to-servers", central.servers)
            uplink = bridge(f"topic:{name}", "topic:hall1.{topic}", "--group", "uplink", *sites, *SHORT).ready()
            with steady_flow(edge.servers, name, total, seconds=outage * 1.3):
                wait_for_count(central.admin, f"hall1.{name}", 1)
                lan.lose("central", "edge")  # records still arrive, and their acknowledgements do not
                time.sleep(outage * 0.1)
                lan.lose("edge", "central")
                time.sleep(outage * 0.9)
                waiting = edge_admin.describe_group("uplink")
                lan.mend()
            assert len(waiting.members) == 1
            assert waiting.lag > total / 4
            wait_for(lambda: edge_admin.describe_group("uplink").lag == 0, PATIENCE)
            assert uplink.stop() == 0
            assert copies(stored(central.servers, f"hall1.{name}")) == copies(stored(edge.servers, name))
            assert count(edge_admin, name) == total
