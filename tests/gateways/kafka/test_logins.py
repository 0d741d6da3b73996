"""With keys: SASL/PLAIN, over TLS or on loopback, and the rights of the user's key."""

from __future__ import annotations

import asyncio
import contextlib
import socket

import confluent_kafka
import pytest
import trustme
from gateways.kafka.kafka_clients import KEYS, RawClient, batch, credentials, frame, member, rdkafka, take, values_in
from support.patience import PATIENCE

from zbroker import Admin
from zbroker.base.units import parse_address
from zbroker.gateways.kafka.apis.acls import DESCRIBE
from zbroker.gateways.kafka.client.cluster_client import ClusterClient
from zbroker.gateways.kafka.client.logins import Logins
from zbroker.gateways.kafka.errors import Code
from zbroker.shared.security.keys import cluster_key, find_key
from zbroker.testing.nodes import running_node, wait_for


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory):
    folder = tmp_path_factory.mktemp("logins")
    cluster_key(folder / "cluster.key").write()
    with running_node(folder, key=folder / "cluster.key", kafka={"auto_create": 1}) as node:
        yield node


@pytest.fixture
def user_key(admin, name, tmp_path):
    """Of a user that has the test's name, and no rights."""
    admin.add_user(name, tmp_path / "user.key")
    return tmp_path / "user.key"


@pytest.mark.slow
def test_librdkafka_logs_in_over_tls_and_needs_only_the_usual_rights(tmp_path):
    authority, key = trustme.CA(), tmp_path / "robot.key"
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(tmp_path / "gateway.pem")
    tls = {"security_protocol": "SASL_SSL", "ssl_ca_pem": authority.cert_pem.bytes().decode()}
    cluster_key(tmp_path / "cluster.key").write()
    with (
        running_node(tmp_path, key=tmp_path / "cluster.key", kafka={"tls_cert": "gateway.pem"}) as node,
        Admin(node.servers, key=node.key) as admin,
    ):
        admin.create_topic("sensors")
        admin.add_user("robot", key, read="sensors", write="sensors", group="c*")
        producer = confluent_kafka.Producer(rdkafka(node.kafka, key, **tls))
        producer.produce("sensors", bytes(900_000))
        assert producer.flush(PATIENCE) == 0
        for protocol in ("classic", "consumer"):
            with member(node.kafka, key, protocol, "sensors", group_protocol=protocol, **tls) as consumer:
                assert take(consumer, 1)[0].value() == bytes(900_000)
                consumer.commit(asynchronous=False)
        socket.create_connection(parse_address(node.kafka)).close()
        with RawClient(node.kafka) as plain:
            plain.send("ApiVersions")
            wait_for(lambda: "TLS has failed" in node.said())
        assert "ConnectionResetError" not in node.said()
        assert credentials(key)[1] not in node.said()


@pytest.mark.parametrize("wrong", ["user", "no key", "not Z85", "unknown key"])
def test_a_wrong_login_is_refused_and_closed(node, raw, wrong):
    user, secret = credentials(node.key)
    secret = {"no key": "hunter2", "not Z85": "#" * 40, "unknown key": "a" * 40}.get(wrong, secret)
    with RawClient(node.kafka) as client:
        reply = client.log_in("mallory" if wrong == "user" else user, secret)
        assert (reply.error_code, client.read_frame()) == (Code.SASL_AUTHENTICATION_FAILED, b"")
    assert secret not in reply.error_message + node.said()


def test_a_client_logs_in_with_a_bare_token_after_version_0_of_the_handshake(node):
    """kafka-python 2.0.2, which Debian 12 has, knows no other way."""

    @contextlib.contextmanager
    def after(token, size=None):
        with RawClient(node.kafka) as client:
            assert client.ask("SaslHandshake", 0, mechanism="PLAIN").error_code == 0
            client.socket.sendall((size or len(token)).to_bytes(4, signed=True) + token)
            yield client

    user, secret = credentials(node.key)
    with after(f"{user}\0{user}\0{secret}".encode()) as client:
        assert client.socket.recv(4) == bytes(4)
        assert client.ask("Metadata", topics=[]).brokers
    for wrong in ((f"\0{user}\0{'a' * 40}".encode(),), (b"",), (b"", 5000), (b"", -1)):
        with after(*wrong) as client:
            assert client.socket.recv(4) == b""


def test_a_client_that_asks_for_its_operations_gets_a_list(raw):
    """kafka-python 2 always asks, and cannot read the answer "not told"."""
    reply = raw.ask("DescribeCluster", include_cluster_authorized_operations=True)
    assert reply.cluster_authorized_operations == 1 << DESCRIBE


def test_nothing_is_served_before_the_login(node):
    for api in KEYS.keys() - {"ApiVersions", "SaslHandshake", "SaslAuthenticate"}:
        with RawClient(node.kafka) as client, pytest.raises(EOFError):
            client.ask(api, acks=1)
    with RawClient(node.kafka) as client:
        client.socket.sendall(frame(18, 0, bytes(5000)))
        assert client.read_frame() == b""
    with RawClient(node.kafka) as client:
        assert client.ask("SaslAuthenticate").error_code == Code.ILLEGAL_SASL_STATE
    with RawClient(node.kafka) as client:
        reply = client.ask("SaslHandshake", mechanism="GSSAPI")
        assert (reply.error_code, reply.mechanisms) == (Code.UNSUPPORTED_SASL_MECHANISM, ["PLAIN"])


def test_a_user_gets_nothing_that_the_gateway_holds_for_another(node, admin, raw, topic, user_key):
    victim = raw.join_alone(topic)
    with RawClient(node.kafka, user_key) as user:
        assert user.ask("Metadata", topics=None).topics == user.ask("ListGroups").groups == []
        user.send_join(topic)
        codes = {user.receive().error_code, user.commit(topic, 1, **victim), user.group(topic).error_code}
        codes |= {
            user.ask(api, 2, **victim).error_code for api in ("Heartbeat", "SyncGroup", "LeaveGroup", "OffsetFetch")
        }
        assert codes == {Code.GROUP_AUTHORIZATION_FAILED}
        assert user.produce(topic, batch(b"a")).error_code == Code.TOPIC_AUTHORIZATION_FAILED
        admin.allow(topic, write=f"{topic}*")
        raw.fetch(topic, max_wait_ms=50)
        assert user.produce(topic, batch(b"a")).error_code == 0
        assert user.fetch(topic, max_wait_ms=50).error_code == Code.TOPIC_AUTHORIZATION_FAILED
        assert (
            user.ask("DeleteTopics", 5, topic_names=[topic]).responses[0].error_code == Code.TOPIC_AUTHORIZATION_FAILED
        )
        assert user.ask("Metadata", topics=[{"name": f"{topic}2"}]).topics[0].partitions == []
    assert raw.ask("Heartbeat", **victim).error_code == 0


@pytest.mark.slow
def test_a_right_and_a_key_are_taken_from_an_open_connection(node, admin, raw, topic, user_key):
    admin.allow(topic, read=topic, write=topic)
    with RawClient(node.kafka, user_key) as user:
        assert user.fetch(topic, max_wait_ms=200).error_code == 0
        user.send_fetch(topic, 0, max_wait_ms=30_000)
        admin.deny(topic, read=topic)
        raw.produce(topic, batch(b"secret"))
        found = user.fetched()
        assert (found.error_code, values_in(found)) == (Code.TOPIC_AUTHORIZATION_FAILED, [])
        admin.remove_user(topic)
        with RawClient(node.kafka) as again:
            assert again.log_in(*credentials(user_key)).error_code == Code.SASL_AUTHENTICATION_FAILED
        assert user.read_frame() == b""


def test_a_user_cannot_slip_into_a_group_while_another_opens_it(node, raw, name, user_key):
    raw.group(name)
    with contextlib.ExitStack() as stack:
        intruders = [stack.enter_context(RawClient(node.kafka, user_key)) for _ in range(20)]
        for number, each in enumerate([*intruders, raw]):
            each.send_join(name, group_instance_id=str(number))
        assert {each.receive().error_code for each in intruders} == {Code.GROUP_AUTHORIZATION_FAILED}
        assert len(raw.receive().members) == 1


def test_hosts_that_log_in_at_once_with_one_key_share_a_client(node):
    async def log_in_twice():
        servers, token = (parse_address(node.servers),), "\0".join(["", *credentials(node.key)]).encode()
        with contextlib.closing(ClusterClient(servers, find_key(node.key))) as own:
            await own.refresh(PATIENCE)
            logins = Logins(servers, own)
            clients = await asyncio.gather(logins.log_in(token, "one"), logins.log_in(token, "two"))
            for client in clients:
                client.close()
            assert set(clients) == set(logins.clients.values())  # any other would never be closed

    asyncio.run(log_in_twice())
