"""What a user with a valid key can and cannot learn and change."""

from __future__ import annotations

import itertools
from fnmatch import fnmatchcase
from typing import Any, get_args

import pytest
from click.testing import CliRunner
from shared.security.lab import Lab
from support.patience import PATIENCE
from support.rawclient import batch

from zbroker import Admin, Consumer, Forbidden, InvalidRequest, KeyRefused, Producer, User
from zbroker.cli.root import cli
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.topic_patterns import matches
from zbroker.data.bridge.set_aside.refused_topic import provide_refused_topic
from zbroker.protocol import messages as m
from zbroker.shared.security.rights import RIGHTS, forbidden, may, readable_part
from zbroker.shared.topics import FORBIDDEN_TOPIC
from zbroker.streams import App, count
from zbroker.testing.nodes import wait_for

pytestmark = pytest.mark.slow

NEEDS: dict[str, list[type[Any]]] = {
    "known": [
        m.Hello,
        m.Status,
        m.Metadata,
        m.FindCoordinator,
        m.InitProducerId,
        m.ListGroups,
        m.ListTransactions,
        m.ListTaskQueues,
    ],
    "read": [m.Fetch, m.ListOffsets, m.Stats, m.DescribeProducers],
    "write": [m.Produce, m.ProduceIf, m.ReportOutcomes, m.CompactTopic, m.SetViewOutline],
    "manage": [
        m.CreateTopic,
        m.AlterTopic,
        m.ValidateTopic,
        m.DeleteTopic,
        m.DeleteRecords,
        m.EraseRecords,
        m.ReassignPartitions,
        m.RestoreRecords,
    ],
    "group": [
        m.GroupHeartbeat,
        m.CommitOffsets,
        m.FetchOffsets,
        m.DescribeGroup,
        m.DeleteGroup,
        m.DeclareQueue,
        m.DeleteQueue,
        m.Work,
        m.DescribeQueue,
        m.ListJobs,
        m.AlterJobs,
        m.PurgeQueue,
        m.RevokeTasks,
        m.AddToTransaction,
        m.EndTransaction,
        m.DescribeTransaction,
        m.AbortTransaction,
    ],
    "admin": [
        m.DrainNode,
        m.PauseCommits,
        m.FinishUpgrade,
        m.ForgetNode,
        m.ValidateMoves,
        m.StartMoves,
        m.CancelMoves,
        m.ChangeVoters,
        m.RecoverQuorum,
        m.AcceptLoss,
        m.DescribeUsers,
        m.AlterUsers,
        m.DescribeServices,
        m.RestartService,
        m.StopService,
        m.StartService,
        m.ReserveProducerId,
    ],
}


def ask(client: Any, kind: type[Any], name: str, topic_id: str | None = None) -> Any:
    fields = {
        "topic": name or None,
        "name": name,
        "group": name,
        "queue": name,
        "transactional_id": name,
        "action": "redrive" if kind is m.AlterJobs else "replace",
        "topic_id": topic_id,
        "before_offset": 1,
        "node": "node1",
    }
    if kind in (m.EraseRecords, m.CompactTopic):
        fields["topic_id"] = topic_id or ""
    request = kind(**{field: value for field, value in fields.items() if field in kind.__struct_fields__})
    return client.ask(request, *[batch(b"x")] * (kind in (m.Produce, m.RestoreRecords)))


def test_every_request_type_is_tried_here() -> None:
    assert set(itertools.chain(*NEEDS.values())) == set(get_args(m.Request))


@pytest.mark.parametrize("right", [*RIGHTS, "admin"])
@pytest.mark.smoke
def test_without_its_right_a_request_tells_nothing_and_changes_nothing(lab: Lab, right: str) -> None:
    secret, own = lab.topic("secret"), lab.topic("own")
    lab.raw(lab.key).produce(secret, b"1")
    lab.admin.reset_group(secret, "latest", [secret])
    key = lab.user(**{other: own if other == right else "*" for other in RIGHTS})
    client, before = lab.raw(key), lab.admin.describe_topic(secret)
    for kind in NEEDS[right]:
        there, missing = ask(client, kind, secret), ask(client, kind, "missing")
        assert (there.code, there.hint, there.outcome_unknown) == ("forbidden", "give_up", False), kind
        assert f"`zbroker user allow {key.stem} --{right}" in there.message
        assert ("if that name is spelt right" in there.message) == (right != "admin")
        assert there.message.replace(secret, "missing") == missing.message
        for name in ("", own) if "topic_id" in kind.__struct_fields__ else ():
            by_id = ask(client, kind, name, before.id)
            assert by_id.code == "forbidden", kind
            assert secret not in repr(by_id)
    after = lab.admin.describe_topic(secret)
    assert (after.id, after.partitions[0].start_offset, after.partitions[0].end_offset) == (before.id, 0, 1)
    assert [one.offset for one in lab.admin.describe_group(secret).offsets] == [1]
    assert not lab.admin.cluster().nodes[0].drained
    wait_for(lambda: f"forbidden: user {key.stem} " in lab.node.said(), PATIENCE)


def test_a_transaction_needs_the_rights_on_its_id_and_on_all_that_it_adds(lab: Lab) -> None:
    secret, own = lab.topic("secret"), lab.topic("own")
    with Producer(lab.servers, key=lab.key, transactional_id=secret) as other, other.transaction() as transaction:
        transaction.send(own, b"1").result(PATIENCE)
        client = lab.raw(key := lab.user(write=own, group=own))
        hidden = [m.TopicPartitions(topic_id=lab.admin.describe_topic(secret).id, topic=own, partitions=[0])]
        for request in (
            m.FindCoordinator(transactional_id=secret),
            m.InitProducerId(transactional_id=secret),
            m.Produce(topic=own, transaction=secret),
            m.CommitOffsets(group=own, transaction=secret),
            m.CommitOffsets(group=secret, transaction=own),
            m.AddToTransaction(transactional_id=own, groups=[secret]),
            m.AddToTransaction(transactional_id=own, partitions=hidden),
        ):
            assert client.ask(request, *[batch(b"x")] * isinstance(request, m.Produce)).code == "forbidden", request
        with (
            Producer(key=key, transactional_id=own) as producer,
            producer.transaction() as mine,
            Admin(key=key) as admin,
        ):
            mine.send(own, b"2").result(PATIENCE)
            assert [one.name for one in admin.transactions()] == [own]


def test_lists_have_only_the_names_on_which_the_user_has_a_right(lab: Lab) -> None:
    secret, own = lab.topic("secret"), lab.topic("own")
    for group in (secret, own):
        lab.admin.reset_group(group, "latest", [secret, own])
    client = lab.raw(key := lab.user(read=own, group=own))
    with Admin(key=key) as admin, Consumer(lab.servers, secret, own, group=own, key=lab.key) as member:
        wait_for(lambda: member.poll(0.05) or member.assignment(), PATIENCE)
        assert [one.name for one in admin.topics()] == [one.name for one in admin.groups()] == [own]
        assert admin.describe_group(own).hides_offsets
        assert not lab.admin.describe_group(own).hides_offsets
        assert secret not in repr([admin.describe_group(own), client.ask(m.FetchOffsets(group=own)), admin.cluster()])
    assert client.ask(m.Metadata(topics=[secret, "missing"])).topics == [
        m.Topic(name=name, error="forbidden") for name in (secret, "missing")
    ]
    refused = client.ask(
        m.CommitOffsets(group=own, offsets=[m.GroupOffset(topic=name, offset=7) for name in (secret, own)])
    ).refused
    assert [(one.topic, one.error) for one in refused] == [(secret, "forbidden")]
    assert {one.topic: one.offset for one in lab.admin.describe_group(own).offsets} == {secret: 0, own: 7}


@pytest.mark.parametrize("group", [None, "patterns"])
def test_a_pattern_matches_only_topics_that_the_user_may_read(lab: Lab, group: str | None) -> None:
    secret, own = lab.topic("secret"), lab.topic(f"own{group}")
    for topic in (secret, own):
        lab.raw(lab.key).produce(topic, b"1")
    key = lab.user(read=f"own{group}*", group="patterns")
    with Consumer(None, "*", group=group, key=key, start="earliest", until_end=True) as consumer:
        assert [record.topic for record in consumer] == [own]
    with Consumer(None, secret, group=group, key=key) as consumer, pytest.raises(Forbidden, match=f"--read {secret}"):
        consumer.poll(PATIENCE)


def test_a_view_names_only_the_inputs_that_the_user_may_know(lab: Lab) -> None:
    secret, own, view = lab.topic("secret"), lab.topic("own"), lab.topic("view")
    lab.admin.alter_topic(view, cleanup="compact")
    lab.raw(lab.key).ask(m.SetViewOutline(name=view, inputs=(own, secret)))
    assert lab.admin.describe_topic(view).view == m.ViewOutline((own, secret))
    with Admin(None, key=lab.user(read=[view, own]), timeout=PATIENCE) as reader:
        assert reader.describe_topic(view).view == m.ViewOutline((own,))


def test_a_deleted_topics_erasures_need_a_right_on_its_name(lab: Lab) -> None:
    topic = lab.topic("erased")
    lab.admin.erase_records(topic, keys=[b"ann"])
    lab.admin.delete_topic(topic)
    keys = [lab.user(read=topic), lab.user(read=lab.topic())]
    assert [len(lab.raw(key).ask(m.Metadata(deleted_names=[topic])).deleted_topics) for key in keys] == [1, 0]


def test_refused_mqtt_messages_have_the_rights_of_their_topic(lab: Lab) -> None:
    topic = lab.topic("badges")
    refused = lab.admin.create_topic(f"_mqtt.refused.{topic}", 1).name
    lab.raw(lab.key).produce(refused, b"4711")
    for grant in (topic, "badges*"):
        with Consumer(None, refused, key=lab.user(read=grant), start="earliest", until_end=True) as consumer:
            assert [record.value for record in consumer] == [b"4711"]
    stranger = lab.user(read=["mqtt", "_mqtt", f"{topic}.*"], write=topic)
    assert lab.raw(stranger).ask(m.Fetch(topic=refused)).code == "forbidden"


def test_a_writer_may_create_only_the_usual_topic_for_its_refused_messages(lab: Lab) -> None:
    topic, other = lab.topic("badges"), lab.topic("doors")
    key = lab.user(write=topic, read=other)
    with BatchClient(None, PATIENCE, key=key) as writer:
        with pytest.raises(Forbidden):
            writer.create_topic(f"_mqtt.refused.{topic}", 50)
        with pytest.raises(Forbidden):
            provide_refused_topic(writer, other)
        assert provide_refused_topic(writer, topic).name == f"_mqtt.refused.{topic}"
        with pytest.raises(Forbidden):
            writer.delete_topic(f"_mqtt.refused.{topic}")


def test_no_prefix_or_pattern_reaches_forbidden_mqtt_messages(lab: Lab) -> None:
    lab.admin.create_topics([FORBIDDEN_TOPIC], exist_ok=True)
    assert lab.raw(lab.user(read="*")).ask(m.Fetch(topic=FORBIDDEN_TOPIC)).code == "forbidden"
    assert not matches(["*"], FORBIDDEN_TOPIC)


@pytest.mark.parametrize(("right", "name"), [("read", "_mqtt"), ("group", "_mqtt"), ("read", FORBIDDEN_TOPIC)])
def test_no_error_advises_a_right_that_shows_the_messages_of_all_mqtt_users(right, name) -> None:
    sentence = str(forbidden("ada", right, name))
    assert ("user allow" in sentence, "an administrator's key" in sentence) == (False, True)


def test_the_readable_part_of_a_pattern_is_exact() -> None:
    def words(letters: str, longest: int) -> list[str]:
        return ["".join(word) for size in range(longest + 1) for word in itertools.product(letters, repeat=size)]

    names = words("ab", 4)[1:]
    for pattern, grant in itertools.product(
        words("ab*", 4), [*words("ab", 2)[1:], *(f"{word}*" for word in words("ab", 3))]
    ):
        user = User(name="u", read=(grant,))
        parts = readable_part(user, pattern)
        for name in names:
            assert any(fnmatchcase(name, part) for part in parts) == (
                fnmatchcase(name, pattern) and may(user, "read", name)
            )


@pytest.mark.smoke
def test_subscriptions_get_only_what_the_user_may_read(lab: Lab) -> None:
    own, wide = lab.topic("own"), lab.topic("wide.")
    secret = lab.topic(own)
    limited = lab.subscriber(
        lab.user(read=[own, "wide.*"], write="*"), "", "o", own, f"{own}/", f"{secret}/0/", "wide.", "__groups/"
    )
    everything = lab.subscriber(everybody := lab.user(read="*"), "", "_", "__groups/")
    for topic in (own, wide, secret):
        lab.raw(lab.key).produce(topic, b"1")
    lab.admin.reset_group("some", "latest", [secret])
    assert lab.pushed(limited) == {own, wide}
    assert lab.pushed(everything) & {secret, "__groups"} == {secret}
    assert lab.raw(everybody).ask(m.Fetch(topic="__groups")).code == "forbidden"


@pytest.mark.parametrize("how", ["deny", "remove"])
def test_revocation_reaches_subscriptions_waiting_fetches_and_clients(lab: Lab, how: str) -> None:
    topic = lab.topic()
    key, error = lab.user(read=topic, write=topic), Forbidden if how == "deny" else KeyRefused
    revoked, other, waiting = lab.subscriber(key, f"{topic}/"), lab.subscriber(lab.key, f"{topic}/"), lab.raw(key)
    with Producer(key=key) as producer, Consumer(None, topic, key=key, start="earliest") as consumer:
        producer.send(topic, b"before").result(PATIENCE)
        assert consumer.poll(PATIENCE)
        waiting.send(m.Fetch(topic=topic, offset=1, max_wait=60_000))
        waiting.ask(m.Status())
        lab.admin.deny(key.stem, read=topic, write=topic) if how == "deny" else lab.admin.remove_user(key.stem)
        assert waiting.receive()[0].code == error.code
        lab.pushed(other)
        lab.raw(lab.key).produce(topic, b"after")
        while b"after" not in other.recv_multipart()[-1]:
            pass
        with pytest.raises(error):
            producer.send(topic, b"refused").result(PATIENCE)
        with pytest.raises(error):
            consumer.poll(PATIENCE)
        while revoked.poll(0):
            assert b"after" not in revoked.recv_multipart()[-1]
        if how == "deny":
            lab.admin.allow(key.stem, read=topic, write=topic)
            assert producer.send(topic, b"again").result(PATIENCE).offset == 2


def test_a_producer_without_any_right_is_told_which_one_it_needs(lab: Lab) -> None:
    with Producer(key=lab.user()) as producer, pytest.raises(Forbidden, match="--write orders"):
        producer.send("orders", b"1").result(PATIENCE)


def test_a_right_cannot_be_denied_within_a_wider_one(lab: Lab) -> None:
    name = lab.user(read=["a.*", "b.1", "b.2*"]).stem
    with pytest.raises(InvalidRequest, match="wider one"):
        lab.admin.deny(name, read="a.secret")
    assert lab.admin.deny(name, read="b.*").read == ("a.*",)


def test_a_delayed_change_does_not_bring_a_removed_user_back(lab: Lab) -> None:
    client = lab.raw(lab.key)
    change = m.AlterUsers(users=[User(name="late", admin=True)], version=client.ask(m.DescribeUsers()).version)
    assert [type(client.ask(change)) for _ in range(2)] == [m.AlterUsersReply] * 2
    lab.admin.remove_user("late")
    assert client.ask(change).code == "users_changed"
    wait_for(lambda: "changed: user admin sent alter_users for 'late (removed)' (done)" in lab.node.said(), PATIENCE)


def test_a_look_at_the_moves_is_not_logged_as_a_change(lab: Lab) -> None:
    lab.admin.moves()
    topic = lab.topic()
    wait_for(lambda: f"sent create_topic for {topic!r}" in lab.node.said(), PATIENCE)
    assert "changed: user admin sent validate_moves" not in lab.node.said()


def test_a_stream_app_runs_with_the_least_rights(lab: Lab) -> None:
    source, results, internal = lab.topic(), lab.topic(), "_streams.least.*"
    lab.raw(lab.key).produce(source, b"1", b"1")
    app = App("least", key=(key := lab.user(read=source, write=results)), state_dir=lab.folder)
    app.stream(source).key(str).aggregate(n=count()).to(results)
    with pytest.raises(Forbidden, match="--app least"):
        app.run()
    lab.admin.allow(key.stem, read=internal, write=internal, manage=internal, group="least")
    app.run(until_end=True)
    assert app.state(results)["1"] == {"n": 2}


def test_only_an_apps_user_reports_for_it_and_every_user_learns_that_the_cluster_is_unhealthy(lab: Lab) -> None:
    errors = lab.topic("errors")
    writer, app = lab.user(write=errors), lab.user(write=errors, group=errors)
    report = m.ReportOutcomes(topic=errors, app=errors, parts=[m.PartOutcomes("p", taken=9, raised=9)])
    assert lab.raw(writer).ask(report).code == "forbidden"
    status = ["cluster", "status", "--servers", lab.servers, "--key", str(writer)]
    assert CliRunner().invoke(cli, status).exit_code == 0
    lab.raw(app).ask(report)
    wait_for(lambda: lab.admin.cluster().has_unhealthy_finding, PATIENCE)
    done = CliRunner().invoke(cli, status)
    assert (done.exit_code, "the cluster has a problem" in done.output, errors in done.output) == (1, True, False)
    lab.raw(app).ask(m.ReportOutcomes(topic=errors, app=errors, program="corrected", is_first=True))
    wait_for(lambda: not lab.admin.cluster().has_unhealthy_finding, PATIENCE)


def test_a_reader_reports_the_drops_of_its_bridge_and_nothing_else(lab: Lab) -> None:
    topic, other = lab.topic("archived"), lab.topic("foreign")
    reader, drops = lab.raw(lab.user(read=topic)), m.BridgeDrops("archive", dropped=1, ago=m.DROPS_KEPT_MS)
    assert isinstance(reader.ask(m.ReportOutcomes(topic=topic, drops=drops)), m.ReportOutcomesReply)
    assert reader.ask(m.ReportOutcomes(topic=other, drops=drops)).code == "forbidden"
    assert reader.ask(m.ReportOutcomes(topic=topic, drops=drops, parts=[m.PartOutcomes("p")])).code == "forbidden"
    failures = [m.BridgeFailure("sibling")]
    assert isinstance(reader.ask(m.ReportOutcomes(topic=topic, failures=failures)), m.ReportOutcomesReply)
    assert reader.ask(m.ReportOutcomes(topic=other, failures=failures)).code == "forbidden"


def test_the_advice_for_a_load_covers_all_files_of_its_topic():
    assert "--group 'once:rooms:*'" in str(forbidden("pc1", "group", "once:rooms:logs/a:b.csv"))
