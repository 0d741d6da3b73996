"""Bridges between a real node and plain ZeroMQ sockets."""

from __future__ import annotations

import contextlib
import socket as plain
import time

import pytest
import zmq
from support import zmtp
from support.bridges import count, fill, numbers, stored, tcp, values, wait_for_position
from support.history import AFTER, OPEN_AT, History
from support.patience import PATIENCE
from support.tools import skip_without_ipv6

from zbroker import Admin, Producer
from zbroker.testing.nodes import NodeProcess, free_ports, wait_for

MESSAGES = [[b"one"], [b""], [b"key", b"value"], [b"", b""], [b"k", b"\xff", b"", b"4th"], [b"", b"v", b"3rd"]]


@pytest.mark.smoke
def test_every_message_comes_out_as_it_went_in(servers, admin, topic, bridge, program):
    inward, outward = tcp(), tcp()
    source = bridge(f"pull:{inward}", f"topic:{topic}", "--bind")
    sender = program(zmq.PUSH, connect=inward)
    for message in MESSAGES:
        sender.send_multipart(message)
    wait_for(lambda: count(admin, topic) == len(MESSAGES), PATIENCE)
    assert source.stop() == 0
    assert source.said.splitlines() == [
        f"zbroker: bridge ready: pull:{inward} -> topic:{topic}",
        "zbroker: bridge ended: 6 messages, 0 dropped",
    ]
    records = stored(servers, topic)
    assert (records[0].key, records[0].value, records[0].headers) == (None, b"one", ())
    assert (records[4].key, records[4].headers) == (b"k", (("zmq.frame", b""), ("zmq.frame", b"4th")))

    fill(servers, topic, [None], [b"gone"], headers={"other": b"header"})
    sink = bridge(f"topic:{topic}", f"push:{outward}", "--from", "earliest", "--until-end")
    reader = program(zmq.PULL, bind=outward)
    assert [reader.recv_multipart() for _ in range(7)] == [*MESSAGES, [b"gone", b""]]
    assert sink.wait() == 0


def test_a_file_runs_several_bridges_with_paths_from_its_folder(servers, admin, name, bridge, program, tmp_path):
    admin.create_topic(name, 4)
    feed = program(zmq.XPUB, bind=(address := tcp()))
    (tmp_path / "bridges.yaml").write_text(
        f"servers: [{servers}]\nbridges:\n"
        f"  in: {{source: 'sub:{address}', sink: 'topic:{name}', subscribe: [temp, flow], partition: key}}\n"
        f"  out: {{source: 'topic:{name}', sink: 'push:ipc://out.sock', bind: true, from: earliest}}\n"
    )
    both = bridge("--config", tmp_path / "bridges.yaml").wait_to_say("bridge ready", times=2)
    assert {feed.recv(), feed.recv()} == {b"\1temp", b"\1flow"}
    for key in (b"noise", b"temp1", b"temp2", b"flow"):
        feed.send_multipart([key, b"7"])
    with contextlib.chdir(tmp_path):  # the whole path may be too long for a socket
        reader = program(zmq.PULL, connect="ipc://out.sock")
        assert {reader.recv_multipart()[0] for _ in range(3)} == {b"temp1", b"temp2", b"flow"}
    assert len({record.partition for record in stored(servers, name)}) > 1
    admin.delete_topic(name)
    feed.send_multipart([b"flow", b"8"])
    assert both.wait() == 1, "no bridge works any more"


def test_rep_answers_in_order_and_goes_on_after_a_refusal(servers, admin, name, bridge, program):
    admin.create_topic(name, cleanup="compact", max_batch="64KiB")
    source = bridge(f"rep:{(address := tcp())}", f"topic:{name}", "--bind", "--hwm", "2").ready()
    dealer = program(zmq.DEALER, connect=address)
    for message in ([b"", b"a", bytes(70_000)], [b"no envelope"], [b"id7", b"", b"a", b"1"], [b"", b"no key"]):
        dealer.send_multipart(message)
    answers = [dealer.recv_multipart() for _ in range(3)]
    assert answers == [[b"", b"ERROR too_large"], [b"id7", b"", b"OK"], [b"", b"ERROR invalid_record"]]
    for number in numbers(0, 200):  # more answers at once than the queue holds
        dealer.send_multipart([b"", b"b", number])
    assert [dealer.recv_multipart() for _ in range(200)] == [[b"", b"OK"]] * 200
    asker = program(zmq.REQ, connect=address, req_correlate=1)
    asker.send_multipart([b"c", b"2"])
    assert asker.recv() == b"OK"
    assert source.stop() == 1
    assert source.said.endswith("zbroker: bridge ended: 202 messages, 1 dropped\n")
    assert sorted(values(servers, f"_mqtt.refused.{name}")) == [bytes(70_000), b"no key"]
    assert values(servers, name) == [b"1", *numbers(0, 200), b"2"]


def test_a_bridge_starts_before_its_node_and_holds_back_what_it_cannot_store(bridge, program, tmp_path):
    node = NodeProcess(tmp_path / "node", topics={"fsync": "never"}).start()
    try:
        with Admin(node.servers) as admin:
            admin.create_topic("pulled")
            admin.create_topic("heard")
            node.freeze()
            options = ("--hwm", "2", "--servers", node.servers, "--timeout", "1")
            pusher = program(zmq.PUSH, bind=(pushed := tcp()), sndhwm=2)
            publisher = program(zmq.XPUB, bind=(published := tcp()), sndhwm=0)
            pull = bridge(f"pull:{pushed}", "topic:pulled", *options).wait_to_say("the bridge keeps trying")
            node.thaw()
            sub = bridge(f"sub:{published}", "topic:heard", *options).ready()
            pull.ready()
            node.freeze()
            publisher.recv()
            frame, sent = bytes(1 << 20), 0
            while pusher.poll(1000 if sent >= 60 else PATIENCE * 1000, zmq.POLLOUT):
                pusher.send(frame)
                publisher.send(frame)
                sent += 1
                assert sent < 120, "the bridge takes more than its buffer holds"
            sub.wait_to_say("the publisher may be dropping messages")
            assert sub.stop() == 1
            assert "not stored in topic:heard within --timeout" in sub.said
            node.thaw()
            wait_for(lambda: count(admin, "pulled") == sent, PATIENCE)
            assert pull.stop() == 0
    finally:
        node.kill()


def test_a_web_page_cannot_write_to_a_bound_socket(servers, admin, topic, bridge, program):
    port = free_ports(1)
    source = bridge(f"pull:tcp://localhost:{port}", f"topic:{topic}", "--bind").ready()
    with plain.create_connection(("127.0.0.1", port), PATIENCE) as browser, contextlib.suppress(ConnectionError):
        browser.sendall(zmtp.http_request("POST", b"from a page"))
        while browser.recv(100):
            pass
    program(zmq.PUSH, connect=f"tcp://127.0.0.1:{port}").send(b"from a program")
    wait_for(lambda: count(admin, topic), PATIENCE)
    assert source.stop() == 0
    assert values(servers, topic) == [b"from a program"]


def test_a_replay_keeps_its_intervals_from_the_first_subscriber_on(servers, topic, bridge, program):
    skip_without_ipv6()
    with Producer(servers) as producer:
        for key, second in ((b"a", 10), (b"b", 13), (b"a", 5), (b"b", 16)):
            producer.send(topic, b"%d" % second, key, timestamp=1_700_000_000_000 + 1000 * second)
    address = f"tcp://[::1]:{free_ports(1)}"
    sink = bridge(f"topic:{topic}", f"pub:{address}", "--bind", "--from", "earliest", "--until-end", "--speed", "10")
    sink.ready()
    began = time.monotonic()
    reader = program(zmq.SUB, connect=address, ipv6=1)
    reader.subscribe(b"a")
    reader.subscribe(b"b")
    got = [(reader.recv_multipart()[1], time.monotonic() - began) for _ in range(4)]
    assert [value for value, _ in got] == [b"10", b"13", b"5", b"16"]
    assert got[1][1] >= 0.5
    assert got[3][1] >= 0.8
    assert sink.wait() == 0


def test_a_new_subscriber_gets_the_last_value_of_each_of_its_keys(servers, topic, bridge, program):
    fill(servers, topic, [b"1", b"2", b"3", b"4", None], [b"temp.a", b"temp.a", b"flow", b"temp.b", b"temp.b"])
    sink = bridge(f"topic:{topic}", f"pub:{(address := tcp())}", "--bind", "--last-values").ready()
    early = program(zmq.SUB, connect=address)
    early.subscribe(b"temp")
    assert early.recv_multipart() == [b"temp.a", b"2"]
    fill(servers, topic, [b"5"], [b"temp.c"])
    assert early.recv_multipart() == [b"temp.c", b"5"]
    late = program(zmq.SUB, connect=address)
    late.subscribe(b"")
    assert sorted(late.recv_multipart() for _ in range(3)) == [[b"flow", b"3"], [b"temp.a", b"2"], [b"temp.c", b"5"]]
    assert sink.stop() == 0


def test_last_values_are_the_newest_records_of_the_present_topic(servers, admin, name, bridge, program):
    admin.create_topic(name, partitions=2)
    now = 1_700_000_000_000
    for partition in (0, 1):  # either partition may be read first
        keys = [b"deleted%d" % partition, b"moved%d" % partition]
        fill(servers, name, [b"old", b"old"], keys, partition=partition, timestamp=now)
        fill(servers, name, [None, b"new"], keys, partition=1 - partition, timestamp=now + 1)
    bridge(f"topic:{name}*", f"pub:{(address := tcp())}", "--bind", "--last-values").ready()
    early = program(zmq.SUB, connect=address)
    early.subscribe(b"")
    assert dict(early.recv_multipart() for _ in range(2)) == {b"moved0": b"new", b"moved1": b"new"}
    admin.delete_topic(name)
    admin.create_topic(name)
    fill(servers, name, [b"1"], [b"only"])
    assert early.recv_multipart() == [b"only", b"1"]
    late = program(zmq.SUB, connect=address)
    late.subscribe(b"")
    assert late.recv_multipart() == [b"only", b"1"]


def test_an_erasure_uncovers_a_keys_earlier_last_value(servers, admin, topic, bridge, program):
    fill(servers, topic, [b"right"], [b"a"], timestamp=1000)
    fill(servers, topic, [b"wrong", b"wrong"], [b"a", b"b"], timestamp=2000)
    bridge(f"topic:{topic}", f"pub:{(address := tcp())}", "--bind", "--last-values").ready()
    early = program(zmq.SUB, connect=address)
    early.subscribe(b"a")
    assert early.recv_multipart() == [b"a", b"wrong"]
    admin.erase_records(topic, since=2000)

    def is_followed():
        late = program(zmq.SUB, connect=address)
        late.subscribe(b"")
        return late.recv_multipart() == [b"a", b"right"]

    wait_for(is_followed, PATIENCE, "the earlier value")


def test_last_values_wait_for_an_open_transaction(servers, topic, bridge, program):
    with contextlib.closing(History(servers, topic)) as history:
        history.write()
        sink = bridge(f"topic:{topic}", f"pub:{(address := tcp())}", "--bind", "--last-values")
        assert "ready" not in sink.wait_to_say(f"the transaction that is open at offset {OPEN_AT}").said
        history.commit()
    sink.ready()
    reader = program(zmq.SUB, connect=address)
    reader.subscribe(b"")
    assert sorted(reader.recv_multipart() for _ in AFTER) == [[value, value] for _, value in AFTER]


@pytest.mark.parametrize("binds", [False, True])
def test_req_sends_again_what_has_no_answer(binds, servers, topic, bridge, program):
    fill(servers, topic, [b"a", b"b"])
    address, options = tcp(), ("--from", "earliest", "--until-end", "--timeout", "1", *["--bind"] * binds)
    sink = bridge(f"topic:{topic}", f"req:{address}", *options)
    worker = program(zmq.ROUTER, **{"connect" if binds else "bind": address})
    assert worker.recv_multipart()[1:] == [b"", b"a"]
    got = []
    while b"b" not in got:
        sender, _, message = worker.recv_multipart()
        got.append(message)
        worker.send_multipart([sender, b"", b"anything"])
    assert got[0] == b"a"
    assert sink.wait() == 0
    assert "needs a longer --timeout" in sink.said


def test_a_queue_that_does_not_drain_is_reported(servers, admin, topic, bridge, program):
    fill(servers, topic, [bytes(1 << 20)] * 20)
    program(zmq.PULL, bind=(address := tcp()), rcvhwm=1, rcvbuf=1 << 16)
    sink = bridge(f"topic:{topic}", f"push:{address}", "--from", "earliest", "--group", topic, "--timeout", "2")
    wait_for_position(admin, topic, 20)
    assert sink.stop() == 1
    assert "has not taken all queued messages" in sink.said


@pytest.mark.parametrize("transport", ["tcp", "ipc"])
def test_the_end_of_a_replay_waits_for_a_slow_reader(transport, servers, topic, bridge, program, tmp_path):
    fill(servers, topic, [bytes(10_000)] * 900, numbers(0, 900))
    address = tcp() if transport == "tcp" else "ipc://out.sock"
    with contextlib.chdir(tmp_path):
        reader = program(zmq.PULL, bind=address, rcvhwm=2)
        sink = bridge(f"topic:{topic}", f"push:{address}", "--from", "earliest", "--until-end", "--timeout", "500ms")
        assert reader.poll(PATIENCE * 1000)
        time.sleep(1)
        reader.rcvtimeo = 5000
        for number in numbers(0, 900):
            assert reader.recv_multipart()[0] == number
            time.sleep(0.001)
        reader.close()
    assert sink.wait() == 0


def test_a_blocked_member_gives_up_partitions_to_a_new_one(servers, admin, name, bridge, program):
    admin.create_topic(name, 2)
    for partition in (0, 1):
        fill(servers, name, [b"%d" % partition] * 3, partition=partition)
    options = ("--group", name, "--from", "earliest")
    blocked = bridge(f"topic:{name}", f"push:{(nobody := tcp())}", *options)
    wait_for(lambda: name in [one.name for one in admin.groups()] and admin.describe_group(name).lag == 6, PATIENCE)
    reader = program(zmq.PULL, bind=(address := tcp()))
    other = bridge(f"topic:{name}", f"push:{address}", *options)
    got = [reader.recv() for _ in range(3)]
    reader.bind(nobody)
    got += [reader.recv() for _ in range(3)]
    assert got in ([b"0"] * 3 + [b"1"] * 3, [b"1"] * 3 + [b"0"] * 3)
    assert (blocked.stop(), other.stop()) == (0, 0)
    assert admin.describe_group(name).lag == 0


@pytest.mark.slow
@pytest.mark.parametrize(("own", "right"), [("pull", zmq.PUSH), ("push", zmq.PULL)])
def test_a_wrong_or_missing_peer_is_named_and_the_right_one_is_found(own, right, servers, topic, bridge, program):
    address, is_source = tcp(), own == "pull"
    wrong = program(zmq.PAIR, bind=address, linger=0)
    if is_source:
        one = bridge(f"{own}:{address}", f"topic:{topic}", "--timeout", "2")
    else:
        fill(servers, topic, [b"1"])
        one = bridge(f"topic:{topic}", f"{own}:{address}", "--timeout", "2", "--from", "earliest")
    one.wait_to_say(f"what listens at {address} is no ")
    wrong.close()
    one.wait_to_say(f" listens at {address}; the bridge keeps trying")
    peer = program(right, bind=address)
    if is_source:
        peer.send(b"1")
        wait_for(lambda: values(servers, topic) == [b"1"], PATIENCE)
    else:
        assert peer.recv() == b"1"


@pytest.mark.slow
def test_a_group_says_that_its_topic_is_deleted(servers, admin, topic, bridge, program):
    address = tcp()
    reader = program(zmq.PULL, bind=address)
    sink = bridge(f"topic:{topic}", f"push:{address}", "--group", topic, "--from", "earliest")
    fill(servers, topic, [b"old"])
    assert reader.recv() == b"old"
    admin.delete_topic(topic)
    sink.wait_to_say(f"there is no topic {topic!r}; the bridge waits")
    admin.create_topic(topic)
    fill(servers, topic, [b"new"])
    assert reader.recv() == b"new"


@pytest.mark.parametrize("peer", ["another type", "ZMTP 2.0", "a password"])
def test_a_bound_socket_names_a_peer_that_it_turns_away(peer, servers, topic, bridge, program):
    port = free_ports(1)
    address = f"tcp://127.0.0.1:{port}"
    source = bridge(f"pull:{address}", f"topic:{topic}", "--bind").ready()
    right = program(zmq.PUSH, connect=address)
    right.send(b"1")
    wait_for(lambda: values(servers, topic) == [b"1"], PATIENCE)
    if peer == "ZMTP 2.0":
        with plain.create_connection(("127.0.0.1", port), PATIENCE) as old:
            old.sendall(b"\xff" + (1).to_bytes(8, "big") + b"\x7f\x01\x08\x00\x00")
            source.wait_to_say("was turned away")
    elif peer == "a password":
        program(zmq.PUSH, connect=address, plain_username=b"ada", plain_password=b"s3cret")
    else:
        program(zmq.PUB, connect=address)
    source.wait_to_say("the bridge requires a PUSH")
    right.send(b"2")
    wait_for(lambda: values(servers, topic) == [b"1", b"2"], PATIENCE)
    assert source.stop() == 0


def test_a_server_that_hangs_up_at_the_greeting_is_named(topic, bridge):
    with plain.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(PATIENCE)
        source = bridge(f"pull:tcp://127.0.0.1:{server.getsockname()[1]}", f"topic:{topic}")
        wait_for(lambda: server.accept()[0].close() or "hangs up at once" in source.said, PATIENCE)


def test_req_reports_the_refusal_of_a_rep_bridge(servers, topic, bridge, program):
    fill(servers, topic, [b"a", b"b"])
    peer = program(zmq.REP, bind=(address := tcp()))
    sink = bridge(f"topic:{topic}", f"req:{address}", "--from", "earliest", "--until-end")
    for answer in (b"ERROR too_large", b"OK"):
        peer.recv_multipart()
        peer.send(answer)
    assert sink.wait() == 1
    assert f"ERROR too_large to offset 0 of {topic}/0" in sink.said
    assert "1 dropped" in sink.said


def test_last_values_let_the_present_partition_decide_if_a_clock_is_wrong(servers, admin, name, bridge, program):
    admin.create_topic(name, partitions=2)
    for partition in (0, 1):  # the partitioner puts a into partition 1, and d into partition 0
        fill(servers, name, [b"%d" % partition] * 2, [b"a", b"d"], partition=partition, timestamp=5)
    bridge(f"topic:{name}", f"pub:{(address := tcp())}", "--bind", "--last-values").ready()
    subscriber = program(zmq.SUB, connect=address)
    subscriber.subscribe(b"")
    assert dict(subscriber.recv_multipart() for _ in range(2)) == {b"a": b"1", b"d": b"0"}


def test_last_values_forget_a_deleted_topic_and_warn_of_conflicts(servers, admin, name, bridge, program):
    for suffix in "ab":
        admin.create_topic(name + suffix, partitions=1)
        fill(servers, name + suffix, [b"1", b"1"], [suffix.encode(), b"shared"], timestamp=5)
    sink = bridge(f"topic:{name}*", f"pub:{(address := tcp())}", "--bind", "--last-values").ready()
    assert "may replace a newer last value" in sink.said
    admin.delete_topic(name + "a")
    subscriber = program(zmq.SUB, connect=address)

    def has_forgotten():
        subscriber.subscribe(b"a")
        subscriber.subscribe(b"b")
        return not list(iter(subscriber.recv_multipart, [b"b", b"1"]))

    wait_for(has_forgotten, PATIENCE)
