"""With keys, the gateway shows and allows what a node would, also from its own memory and in dry runs."""

import pytest
from gateways.kafka.kafka_clients import RawClient, RawShare, RawTransaction, batch, set_configs

from zbroker import Admin
from zbroker.errors import Forbidden
from zbroker.gateways.kafka.apis.configs import GROUP
from zbroker.gateways.kafka.consumer_protocol import (
    encode_assignment,
    encode_subscription,
    read_assignment,
    read_subscription,
)
from zbroker.gateways.kafka.errors import Code
from zbroker.gateways.kafka.share_session import ACCEPT
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import running_node, wait_for


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory):
    folder = tmp_path_factory.mktemp("rights")
    cluster_key(folder / "cluster.key").write()
    with running_node(folder, key=folder / "cluster.key", kafka={}, topics={"fsync": "never"}) as node:
        yield node


@pytest.fixture
def user(node, admin, name, tmp_path):
    """Has the test's name, and may read its topic and use its group."""
    admin.add_user(name, tmp_path / "user.key", read=name, group=name)
    with RawClient(node.kafka, tmp_path / "user.key") as client:
        yield client


def test_a_classic_group_shows_only_topics_that_the_user_may_read(admin, raw, user, topic):
    hidden = admin.create_topic(f"{topic}-hidden").name
    admin.allow(topic, write=hidden)
    join = {"group_id": topic, "session_timeout_ms": 300_000, "rebalance_timeout_ms": 300_000}
    protocols = [{"name": "range", "metadata": encode_subscription([topic, hidden])}]
    raw.send("JoinGroup", **join, member_id=raw.new_member_id(topic), protocol_type="consumer", protocols=protocols)
    me, owned = raw.joined(topic), {topic: [0, 1], hidden: [0]}
    raw.ask("SyncGroup", **me, assignments=[{"member_id": me["member_id"], "assignment": encode_assignment(owned)}])
    for client, shown in ((raw, owned), (user, {topic: [0, 1]})):
        (member,) = client.group(topic).members
        assert (read_subscription(member.member_metadata), read_assignment(member.member_assignment)) == (
            set(shown),
            shown,
        )
    asked = [{"name": name, "partitions": [{}]} for name in (topic, hidden)]
    found = user.ask("OffsetDelete", group_id=topic, topics=asked).topics
    assert [answer.partitions[0].error_code for answer in found] == [
        Code.GROUP_SUBSCRIBED_TO_TOPIC,
        Code.TOPIC_AUTHORIZATION_FAILED,
    ]


def test_a_removed_user_is_closed_though_it_asks_only_what_the_gateway_knows(admin, topic, user):
    def is_closed():
        try:
            user.ask("Metadata", topics=[{"name": topic}])
        except (EOFError, ConnectionError):
            return True

    assert not is_closed()
    admin.remove_user(topic)
    assert wait_for(is_closed)


def test_a_dry_reset_on_a_hidden_topic_is_forbidden_and_not_unknown(node, admin, topic, user, tmp_path):
    hidden = admin.create_topic(f"{topic}-hidden").name
    with Admin(node.servers, key=tmp_path / "user.key") as native, pytest.raises(Forbidden, match=f"--read {hidden}"):
        native.reset_group(topic, "earliest", hidden, dry_run=True)


def test_a_topic_is_hidden_once_its_right_is_taken(admin, topic, user):
    def code():
        return user.ask("Metadata", topics=[{"name": topic}]).topics[0].error_code

    assert code() == 0
    admin.deny(topic, read=topic)
    assert wait_for(code) == Code.TOPIC_AUTHORIZATION_FAILED


def test_a_dry_run_needs_the_right_of_the_real_change(admin, topic, user):
    def codes():
        new = [{"name": f"{topic}-new", "num_partitions": 1, "replication_factor": 1}]
        resources = [
            {"resource_type": 2, "resource_name": topic, "configs": [{"name": "retention.ms", "value": "3600000"}]}
        ]
        results = [
            *user.ask("CreateTopics", topics=new, validate_only=True).topics,
            *user.ask("CreatePartitions", topics=[{"name": topic, "count": 5}], validate_only=True).results,
            *user.ask("AlterConfigs", resources=resources, validate_only=True).responses,
            *user.ask("IncrementalAlterConfigs", resources=resources, validate_only=True).responses,
        ]
        return [result.error_code for result in results]

    before = admin.topics()
    assert codes() == [Code.TOPIC_AUTHORIZATION_FAILED] * 4
    admin.allow(topic, manage=f"{topic}*")
    assert codes() == [0] * 4
    assert admin.topics() == before


def test_rights_are_listed_as_acls_for_administrators(admin, raw, user, name):
    def acls(client, **filters):
        every = dict.fromkeys(("resource_type_filter", "pattern_type_filter", "operation", "permission_type"), 1)
        reply = client.ask("DescribeAcls", **every | {"principal_filter": f"User:{name}"} | filters)
        return reply.error_code or {
            (each.resource_type, each.resource_name, each.pattern_type): [acl.operation for acl in each.acls]
            for each in reply.resources
        }

    admin.allow(name, write="sensors.*")
    assert acls(user) == Code.CLUSTER_AUTHORIZATION_FAILED
    assert acls(raw) == {(2, name, 3): [3, 10], (2, "sensors.", 4): [4, 10], (3, name, 3): [3, 6], (5, name, 3): [4]}
    assert acls(raw, resource_name_filter="sensors.a", pattern_type_filter=2, operation=4) == {(2, "sensors.", 4): [4]}
    assert acls(raw, resource_name_filter="sensors.a") == acls(raw, permission_type=2) == {}


def test_a_transaction_needs_rights_on_its_id_its_topics_and_its_groups(raw, user, topic):
    foreign = RawTransaction(raw, f"{topic}-other", topic)
    foreign.client = user
    found = user.ask("FindCoordinator", 3, key_type=1, key=foreign.name)
    codes = {found.error_code, foreign.commit_offset(topic, 1), foreign.end(commit=False)}
    assert codes == {Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED}
    for protocol in (1, 2):
        own = RawTransaction(user, topic, topic, protocol)
        assert own.produce(b"a") == Code.TOPIC_AUTHORIZATION_FAILED
        assert own.commit_offset(f"{topic}-other", 1) == Code.GROUP_AUTHORIZATION_FAILED
    assert [each.transactional_id for each in user.ask("ListTransactions").transaction_states] == [topic]


def test_members_are_removed_only_with_the_right_on_their_group(raw, user, topic):
    group = f"{topic}-other"
    fields = {"group_id": group, "member_id": "m", "rebalance_timeout_ms": 1000, "subscribed_topic_names": [topic]}
    raw.ask("ConsumerGroupHeartbeat", **fields)
    reply = user.ask("LeaveGroup", group_id=group, members=[{"member_id": "m"}])
    assert (reply.error_code, len(raw.group(group).members)) == (Code.GROUP_AUTHORIZATION_FAILED, 1)


def test_a_share_consumer_needs_the_rights_of_a_worker(admin, raw, user, topic):
    def join(group, *topics, epoch=0):
        fields = {"group_id": group, "member_id": "m", "member_epoch": epoch, "subscribed_topic_names": list(topics)}
        return user.ask("ShareGroupHeartbeat", **fields).error_code

    other, hidden = f"{topic}-other", admin.create_topic(f"{topic}-hidden").name
    admin.declare_queue(other, topic)
    assert join(other, topic) == RawShare(user, other, topic).fetch().error_code == Code.GROUP_AUTHORIZATION_FAILED
    for is_dry in (True, False):
        code = set_configs(user, other, {"share.delivery.count.limit": "1"}, GROUP, validate_only=is_dry)
        assert code == Code.GROUP_AUTHORIZATION_FAILED
    (described,) = user.ask("DescribeConfigs", resources=[{"resource_type": GROUP, "resource_name": other}]).results
    assert described.error_code == Code.GROUP_AUTHORIZATION_FAILED
    assert join(topic, topic, hidden) == Code.TOPIC_AUTHORIZATION_FAILED
    assert join(topic, topic) == 0
    admin.declare_queue(topic, hidden, hold_retention="yes")  # which the user could not have declared
    assert join(topic, topic) == 0
    raw.produce(topic, batch(b"a"))
    share = RawShare(user, topic, topic)
    assert (share.take(1), share.acknowledge({0: ACCEPT})) == ({0: 1}, 0)
    admin.deny(topic, group=topic)
    assert join(topic, topic, epoch=1) == share.fetch().error_code == Code.GROUP_AUTHORIZATION_FAILED
