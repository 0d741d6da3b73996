"""What goes wrong only if clients act at the same time, or between two heartbeats."""

from __future__ import annotations

import asyncio
import socket
from collections import deque
from contextlib import ExitStack, closing
from time import monotonic

from gateways.kafka.kafka_clients import RawTransaction, batch, frame
from support.patience import PATIENCE

from zbroker.base.units import Address, parse_address
from zbroker.client.network.network_client import Transmit
from zbroker.gateways.kafka import gateway, wire
from zbroker.gateways.kafka.apis import fetch, offsets
from zbroker.gateways.kafka.classic_group import Join
from zbroker.gateways.kafka.client.cluster_client import ClusterClient
from zbroker.gateways.kafka.client.request_loop import Call, RequestLoop
from zbroker.gateways.kafka.connection import Connection
from zbroker.gateways.kafka.errors import Code
from zbroker.protocol import messages
from zbroker.shared.kafka.settings import GatewaySettings
from zbroker.shared.security.keys import find_key
from zbroker.testing.nodes import wait_for


class Member:
    """A member of the consumer protocol. Like Kafka's clients, it names its partitions only when they change."""

    def __init__(self, raw, topic, name):
        self.raw, self.names = raw, {"group_id": topic, "member_id": name}
        self.epoch, self.assigned, self.reported = 0, [], None
        self.beat(subscribed_topic_names=[topic], rebalance_timeout_ms=300_000)

    def beat(self, **fields):
        """Returns how many partitions it has confirmed."""
        if self.reported != self.assigned:
            fields["topic_partitions"] = self.reported = self.assigned
        reply = self.raw.ask("ConsumerGroupHeartbeat", **{"member_epoch": self.epoch, **self.names, **fields})
        assert reply.error_code == 0
        self.epoch = reply.member_epoch
        if reply.assignment is not None:
            self.assigned = [vars(each) for each in reply.assignment.topic_partitions]
        return sum(len(each["partitions"]) for each in self.reported)


def test_a_partition_that_came_and_went_between_two_heartbeats_is_released(raw, topic):
    def shares():
        (group,) = raw.ask("ConsumerGroupDescribe", group_ids=[topic]).groups
        return [len(each.partitions) for member in group.members for each in member.assignment.topic_partitions]

    leaves, stays = Member(raw, topic, "a"), Member(raw, topic, "b")
    wait_for(lambda: (leaves.beat(), stays.beat()) == (1, 1), PATIENCE)
    leaves.beat(member_epoch=-1)
    wait_for(lambda: shares() == [2], PATIENCE)
    restarted = Member(raw, topic, "c")
    wait_for(lambda: (restarted.beat(), stays.beat()) == (1, 1), PATIENCE)


def test_a_partition_that_a_member_has_heard_of_waits_for_its_release(raw, topic):
    slow = Member(raw, topic, "a")
    other = Member(raw, topic, "b")
    for _ in range(3):
        slow.reported = slow.assigned  # it is busy with its first assignment, and confirms nothing
        slow.beat()
        assert other.beat() == 0


def test_a_classic_member_that_is_refused_fails_no_commit_of_the_others(raw, topic):
    member = Member(raw, topic, "a")
    raw.send_join(topic)
    assert raw.receive().error_code == Code.INCONSISTENT_GROUP_PROTOCOL
    assert raw.commit(topic, 1, member.epoch, **member.names) == 0


def test_a_new_batch_stays_behind_those_that_waited_for_the_former_leader():
    core = RequestLoop((Address("127.0.0.1", 1),), lambda _events: None)
    nodes = [messages.Node(name=f"n{at}", host="127.0.0.1", port=at) for at in (1, 2)]

    def elect(number):
        partition = messages.Partition(partition=0, leader=f"n{number}", leader_epoch=number)
        topics = [messages.Topic(name="t", partitions=[partition])]
        core.metadata.update(messages.MetadataReply(nodes=nodes, topics=topics, metadata_offset=number), 0.0)

    def submit(*bodies):
        core.submit([Call(messages.Produce(), ("t", 0), body, 1.0, None) for body in bodies], 0.0)
        core.step(0.0)
        return [each.body for each in core.network.take_effects() if isinstance(each, Transmit)]

    elect(1)
    core.step(0.0)
    core._queued[Address("127.0.0.1", 2)] = deque()  # as after a call for another partition
    submit(*[b"in flight"] * core.network.free_slots(Address("127.0.0.1", 1)), b"first")
    elect(2)
    assert submit(b"second") == [b"first", b"second"]


def gateway_of(node):
    """A gateway in this process, without a port."""
    servers = (parse_address(node.servers),)
    settings = GatewaySettings(servers=servers, listen=servers[0], advertised=servers[0], node="node1")
    return gateway.Gateway(settings, ClusterClient(servers, find_key(node.key)))


def test_batches_beyond_a_response_are_neither_held_nor_skipped(node, raw, topic, monkeypatch):
    raw.send_produce(topic, batch(b"a"), batch(b"b"))
    raw.receive()
    bodies, complete = [], ClusterClient._complete
    monkeypatch.setattr(fetch, "RESPONSE_MAX", 1)
    monkeypatch.setattr(ClusterClient, "_complete", lambda *given: (bodies.append(given[-1]), complete(*given)))
    data = wire.encode("FetchRequest", 4, {"topics": [{"topic": topic, "partitions": [{}, {"partition": 1}]}]})

    async def fetch_both():
        session = gateway.Session(gateway_of(node), "")
        with closing(session.client):
            return await fetch.fetch(session, wire.codec("FetchRequest", 4).read(wire.Reader(data)))

    partitions = asyncio.run(fetch_both())["responses"][0]["partitions"]
    assert sum(len(each["records"]) for each in partitions) == sum(map(bool, bodies)) == 1


def send_offsets(session, writer, topic, **member):
    fields = {"transactional_id": writer.name, "topics": [{"name": topic, "partitions": [{}]}]}
    data = wire.encode("TxnOffsetCommitRequest", 5, fields | writer.producer | member)
    session.version = 5
    return offsets.txn_offset_commit(session, wire.codec("TxnOffsetCommitRequest", 5).read(wire.Reader(data)))


def test_offsets_are_refused_if_a_rebalance_ends_before_they_are_pending(node, raw, topic):
    writer = RawTransaction(raw, topic, topic)

    async def codes():
        session = gateway.Session(gateway_of(node), "")
        with closing(session.client):
            held, ask = await session.gateway.classic.acquire(topic, session.client), session.client.ask
            join = Join(protocol_type="c", protocols={"x": b""}, session_timeout=300, rebalance_timeout=300, version=3)
            held.group.join(join, "m", list, monotonic())
            held.group.on_tick(monotonic() + 1)
            held.group.sync(held.group.members["m"], {}, list, monotonic())

            async def ask_during_a_rebalance(message):
                held.group.generation += isinstance(message, messages.CommitOffsets)
                return await ask(message)

            replies = []
            for session.client.ask in (ask, ask_during_a_rebalance):
                replies.append(
                    await send_offsets(session, writer, topic, group_id=topic, member_id="m", generation_id=1)
                )
            await session.gateway.classic.close(PATIENCE)
            return [reply["topics"][0]["partitions"][0]["error_code"] for reply in replies]

    assert asyncio.run(codes()) == [0, Code.ILLEGAL_GENERATION]


def test_a_producer_learns_that_its_classic_group_is_at_another_gateway(node, raw, topic):
    writer, me = RawTransaction(raw, topic, topic), raw.join_alone(topic)

    async def ask_elsewhere():
        session = gateway.Session(gateway_of(node), "")
        session.gateway.classic.name = "node2"
        with closing(session.client):
            return await send_offsets(session, writer, topic, **me)

    assert asyncio.run(ask_elsewhere())["topics"][0]["partitions"][0]["error_code"] == Code.NOT_COORDINATOR


def test_a_small_request_overtakes_a_flood_and_each_answer_is_a_sign_of_life(node, monkeypatch, capfd):
    monkeypatch.setattr(gateway, "LONG_TURN", -1)
    monkeypatch.setattr(gateway, "LIFE_INTERVAL", 0, raising=False)

    async def order_of_answers(sizes):
        shared, answered = gateway_of(node), asyncio.Queue()
        monkeypatch.setattr(Connection, "_respond", lambda *given: answered.put(given[3]))
        with closing(shared.client), ExitStack() as stack:
            for size in sizes:
                ours, theirs = map(stack.enter_context, socket.socketpair())
                ours.sendall(frame(18, 0, bytes(size), correlation_id=size))
                stack.enter_context(closing(Connection(shared, set(), ""))).start(theirs, None)
            return [await answered.get() for _ in sizes]

    assert asyncio.run(order_of_answers([2000, 2001, 2002, 0])) == [0, 2000, 2001, 2002]
    assert capfd.readouterr().out == "...."


def test_the_event_loop_turns_between_long_transcodings(monkeypatch):
    monkeypatch.setattr(gateway, "LONG_TURN", -1)
    turns, events = gateway.Turns(), []

    def transcode():
        events.append("transcoded")
        asyncio.get_running_loop().call_soon(events.append, "turned")

    async def three_at_once():
        await asyncio.gather(*(turns.run(transcode) for _ in range(3)))

    asyncio.run(three_at_once())
    assert events == ["transcoded", "turned"] * 3


def test_batches_beyond_their_partitions_limit_are_not_transcoded_in_vain(node, raw, admin, name, monkeypatch):
    admin.create_topic(name, partitions=20)
    raw.send_produce(name, *[batch(bytes(1000))] * 20)
    raw.receive()
    transcoded, to_kafka = [], fetch.records.to_kafka
    monkeypatch.setattr(fetch.records, "to_kafka", lambda *given: transcoded.append(1) or to_kafka(*given))
    wanted = [{"partition": number, "partition_max_bytes": 900} for number in range(20)]
    data = wire.encode("FetchRequest", 4, {"topics": [{"topic": name, "partitions": wanted}]})

    async def fetch_all():
        session = gateway.Session(gateway_of(node), "")
        with closing(session.client):
            return await fetch.fetch(session, wire.codec("FetchRequest", 4).read(wire.Reader(data)))

    partitions = asyncio.run(fetch_all())["responses"][0]["partitions"]
    assert sum(len(each["records"]) for each in partitions) == len(transcoded) == 1
