"""What `topic delete` and `topic alter` say of the programs and records that they affect."""

import pytest
from operations.console.stored_views import store_view
from operations.console.test_flow import VIEW_NOTE, AppFacts, Facts, PipelineFacts, group, queue, topics, writer
from support.bare_worker import BareWorker, send
from support.command_line import CommandLine
from support.patience import PATIENCE

from zbroker import Producer
from zbroker.client.records import TopicDescription
from zbroker.data.views.definition import Definition, encode_note
from zbroker.operations.consequences.groups import group_deletion_warnings
from zbroker.operations.consequences.losses import affected_views
from zbroker.operations.consequences.settings import KEYS_CHECKED
from zbroker.operations.console.dependents import dependents_of
from zbroker.operations.console.flow import Flow
from zbroker.testing.nodes import ClusterProcesses, running_node, wait_for

zbroker = CommandLine()


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("node")) as node:
        yield node


def test_a_load_is_no_reader():
    flow = Flow(Facts(topics=topics("raw"), groups=[group("once:raw:a.csv", "raw"), group("billing", "raw")]))
    found = dependents_of("raw", [*flow.parts.values()], [*flow.arrows.values()])
    assert [part.name for part in found.readers] == ["billing"]


def test_the_way_through_an_app_stays_within_its_pipelines_and_ends_at_a_circle():
    pipelines = [
        PipelineFacts("one", ["raw"], ["clean"]),
        PipelineFacts("two", ["clean"], ["raw", "alarms"]),
        PipelineFacts("apart", ["other"], ["unaffected"]),
    ]
    flow = Flow(
        Facts(
            topics=topics("raw", "clean", "alarms", "wall", "other", "unaffected"),
            writers=[writer("oven", "raw"), writer("import", "raw", connections=0)],
            groups=[group("wall", "alarms", "wall", note=VIEW_NOTE)],
            apps={"tidy": AppFacts(pipelines)},
            queues=[queue("rework", "raw")],
        )
    )
    found = dependents_of("raw", [*flow.parts.values()], [*flow.arrows.values()])
    assert [part.name for part in found.writers] == ["tidy", "oven"]
    assert [part.name for part in found.readers] == ["tidy", "rework"]
    assert [part.id for part in found.indirect] == ["topic:clean", "topic:alarms", "group:wall", "topic:wall"]


@pytest.mark.parametrize(
    ("changes", "stopped"),
    [({"retention": "5d"}, []), ({"retention": "2d"}, ["recent"]), ({"retention": "12h"}, ["daily", "recent"])],
)
def test_only_the_views_that_need_more_than_the_new_retention_stop(changes, stopped):
    def view(name, topic, **options):
        return group(name, topic, name, note=encode_note(Definition("select 1", **options), 1, 0))

    settings = {"retention": "7d", "retention_size": "unlimited", "cleanup": "delete"}
    views = [
        view("daily", "sales", each="day"),
        view("recent", "sales", start="-3d"),
        view("archived", "sales"),
        view("apart", "orders", start="-3d"),
        group("program", "sales"),
    ]
    sentences = affected_views(views, TopicDescription("sales", "id", settings, ()), settings | changes)
    assert [sentence.split()[2] for sentence in sentences] == stopped


def test_delete_lists_writers_and_readers_and_deletes_nothing_if_a_name_is_mistyped(node):
    node.admin.create_topics(["jobs", "unused"])
    zbroker("queue declare rework jobs --servers", node.servers)
    assert "did you mean 'unused'?" in zbroker("topic delete jobs unsued --servers", node.servers, status=1)
    with Producer(node.servers, client_id="oven-1") as producer:
        producer.send("jobs", b"1").result(PATIENCE)
        said = zbroker("topic delete jobs gone unused --if-exists --servers", node.servers)
    assert said.splitlines() == [
        "zbroker: there is no topic gone",
        "zbroker: warning: topic jobs is written by: writer oven-1",
        "zbroker: warning: topic jobs is read by: queue rework",
        "zbroker: warning: the queue rework loses 1 waiting job",
        "zbroker: deleted topic jobs",
        "zbroker: deleted topic unused",
    ]


@pytest.mark.parametrize("time", ["2026-10-25T02:30", "2026-03-29T02:30"])
@pytest.mark.parametrize("command", ["erase t --from", "erase t --until", "delete-records t --before"])
def test_a_command_that_deletes_does_not_guess_a_local_time(command, time, set_local_zone):
    set_local_zone("Europe/Berlin")
    said = " ".join(zbroker(f"topic {command} {time}", status=2).split())
    assert f"{time}:00+01:00" in said
    assert f"{time}:00+02:00" in said


def test_the_offsets_of_a_compacted_topic_are_only_a_limit_of_its_records(node, monkeypatch):
    questions = []
    monkeypatch.setattr("zbroker.cli.terminal.can_ask", lambda: True)
    monkeypatch.setattr("click.confirm", lambda question, **_: questions.append(question))  # answers no
    node.admin.create_topic("prices", cleanup="compact")
    with Producer(node.servers) as producer:
        producer.send_many("prices", [b"1", b"2"], [b"nut", b"nut"])
    zbroker("topic delete prices --servers", node.servers, status=1)
    assert questions == ["zbroker: delete topic prices with up to 2 records for good?"]


def test_alter_says_what_a_shorter_retention_deletes_and_asks_no_script(node):
    def alter(topic, setting):
        return zbroker(f"topic alter {topic} --set {setting} --servers", node.servers).splitlines()[1:]

    node.admin.create_topics(["by-age", "by-size"])
    node.admin.create_topic("table", cleanup="compact")
    with Producer(node.servers) as producer:
        for topic in ("by-age", "by-size", "table"):
            for _ in range(3):
                producer.send(topic, bytes(1 << 20), key="k", timestamp=1).result(PATIENCE)
    assert alter("by-age", "retention=1d") == []  # the records' own timestamps do not count
    assert alter("by-age", "retention=1ms")[0].endswith(" of the 3 records of by-age for good")
    assert alter("by-size", "retention_size=1GiB") == []
    assert alter("by-size", "retention_size=1MiB")[-1].endswith(
        "up to 2.00 MiB of the 3.00 MiB of by-size are deleted for good"
    )
    assert "warning" not in alter("table", "retention_size=1MiB")[-1]
    assert "of table are deleted for good" in alter("table", "cleanup=delete")[-1]


@pytest.mark.parametrize("setting", ["retention=1ms", "retention_size=1MiB"])
def test_alter_names_the_groups_that_lose_unread_records(node, setting):
    name = setting.partition("=")[0]
    node.admin.create_topic(name)
    send(node.servers, name, *[bytes(1 << 20)] * 3)
    node.admin.reset_group(f"{name}-behind", 1, name)
    node.admin.reset_group(f"{name}-current", "latest", name)
    said = zbroker(f"topic alter {name} --set {setting} --servers", node.servers)
    assert said.endswith(f"these groups have not read all of those records of {name}: {name}-behind\n")


@pytest.mark.parametrize("key", [None, "oven-1"])
def test_more_partitions_are_worth_a_warning_only_with_keys(node, key):
    node.admin.create_topic(name := f"keys-{key}")
    with Producer(node.servers) as producer:
        producer.send(name, b"1", key)
    said = zbroker(f"topic alter {name} --partitions 2 --servers", node.servers)
    assert ("most keys move to another partition" in said) == (key is not None)


@pytest.mark.parametrize(("hold", "finishes", "count"), [("yes", False, 0), ("yes", True, 1), ("no", True, 4)])
def test_alter_does_not_count_the_jobs_that_a_queue_holds(node, hold, finishes, count):
    name = f"tasks-{count}"
    node.admin.create_topic(name)
    node.admin.declare_queue(name, name, hold_retention=hold, lease="1h")
    send(node.servers, name, b"done", b"dead", b"leased", b"waiting")
    with BareWorker(node.servers, name) as worker:
        if finishes:
            done, dead, _ = worker.take(3)
            worker.settle(ack=[done], reject=[dead], error="why")
        said = zbroker(f"topic alter {name} --set retention=1s --servers", node.servers)
    assert f"deletes about {count} of the 4 records" in said if count else "deletes" not in said


def test_alter_asks_on_a_terminal_only_if_records_would_go(node, monkeypatch):
    questions = []
    monkeypatch.setattr("zbroker.cli.terminal.can_ask", lambda: True)
    monkeypatch.setattr("click.confirm", lambda question, **_: questions.append(question))  # answers no
    node.admin.create_topics(["empty", "precious"])
    with Producer(node.servers) as producer:
        producer.send("precious", bytes(2 << 20))
    zbroker("topic alter empty precious --set retention=1d --servers", node.servers)
    assert not questions
    zbroker("topic alter empty precious --set retention_size=1MiB --servers", node.servers, status=1)
    assert ["of precious are deleted for good" in question for question in questions] == [True]
    assert node.admin.describe_topic("empty").settings["retention_size"] != "1MiB"
    zbroker("topic alter empty precious --set retention_size=1MiB --yes --servers", node.servers)
    assert len(questions) == 1
    assert node.admin.describe_topic("precious").settings["retention_size"] == "1MiB"


@pytest.mark.parametrize("place", ["oldest", "newest"])
def test_records_without_keys_keep_a_topic_from_being_compacted_until_they_are_deleted(node, tmp_path, place):
    name, file = f"keyless-{place}", tmp_path / "resources.yaml"
    node.admin.create_topic(name, 2)
    file.write_text(f"topics: {{{name}: {{cleanup: compact}}}}")
    keys = [b"k"] * (KEYS_CHECKED + 1)
    with Producer(node.servers) as producer:
        for key in [None, *keys] if place == "oldest" else [*keys, None]:
            producer.send(name, b"1", key, partition=1)
    for command in (f"topic alter {name} --set cleanup=compact,delete --yes", f"apply {file} --yes"):
        said = zbroker(f"{command} --servers", node.servers, status=1)
        assert f"{name} has records without a key" in said
        assert f"zbroker topic delete-records {name} --before" in said
        assert node.admin.describe_topic(name).settings["cleanup"] == "delete"
    zbroker(f"topic delete-records {name} --before latest --servers", node.servers)
    zbroker(f"topic alter {name} --set cleanup=compact --servers", node.servers)


def test_a_cluster_says_what_fewer_replicas_risk_and_names_a_partition_without_a_leader(tmp_path):
    with ClusterProcesses(tmp_path, topics={"fsync": "never"}) as cluster:
        cluster.admin.create_topic("sales")
        said = zbroker("topic alter sales --replicas 1 --servers", cluster.servers)
        assert "sales keeps only 1 of its 3 copies, so one lost disk then loses its records" in said
        cluster.admin.create_topic("stock", 1, 1)
        cluster.kill(cluster.leader_of("stock"))
        wait_for(lambda: not cluster.admin.describe_topic("stock").partitions[0].leader, PATIENCE, "the loss")
        said = zbroker("topic alter stock --set cleanup=compact --servers", cluster.servers, status=1)
    assert "partition 0 has no leader" in said


def test_alter_and_apply_say_the_same_of_a_compaction(node, tmp_path):
    node.admin.create_topic("stock")
    node.admin.declare_queue("refill", "stock")
    store_view(node.servers, node.admin, "shelves", "stock")
    (file := tmp_path / "resources.yaml").write_text("topics: {stock: {cleanup: compact}}")
    with Producer(node.servers, client_id="scanner") as producer:
        producer.send_many("stock", [b"1", b"2"], [b"nut", b"nut"]).result(PATIENCE)
        planned = zbroker(f"apply {file} --dry-run --servers", node.servers)
        said = zbroker("topic alter stock --set cleanup=compact --servers", node.servers)
    for sentence in (
        "of the 2 records of stock, compaction deletes all but the newest of each key",
        "the view shelves then sees only the newest record of each key",
        "stop if they send a record without a key: scanner",
        "the queue refill then drops a job",
    ):
        assert (sentence in planned, sentence in said) == (True, True), sentence
    assert "the view shelves stops" in zbroker("topic alter shelves --set cleanup=delete --servers", node.servers)
    assert "the progress of the view shelves" in zbroker("group delete shelves --servers", node.servers)


def test_only_a_view_with_periods_loses_its_final_rows_with_its_group():
    def warnings(note):
        return " ".join(group_deletion_warnings(group("daily", "sales", note=note)))

    assert "final" in warnings(encode_note(Definition("select 1", each="day"), 1, 0))
    assert "final" not in warnings(VIEW_NOTE)
    assert warnings("") == ""
