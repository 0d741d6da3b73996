"""What the page "Flow" draws from given facts, and which parts fold. No node is needed."""

import itertools

import pytest
from msgspec.structs import asdict, replace

from zbroker.client.part_names import BridgeWriter, parse_bridge_writer
from zbroker.client.records import (
    APP_NOTE,
    Finding,
    GroupDescription,
    GroupOffset,
    MemberDescription,
    PartitionDescription,
    QueueDescription,
    ServiceDescription,
    TopicDescription,
)
from zbroker.core.metadata.health.checks import NODE_CHECKS, run_checks
from zbroker.core.metadata.health.node_checks import NodeFacts
from zbroker.data.views.definition import Definition, encode_note
from zbroker.operations.console.flow import BEHIND, Flow
from zbroker.operations.console.flow_facts import AppFacts, Facts, PipelineFacts, Position
from zbroker.operations.console.folding import DRAWN_MAX, UNFOLDED_MAX, fold
from zbroker.operations.console.progress import BEHIND_S, EndHistory, Writer, WriterMeter, Writes
from zbroker.protocol.messages import NO_TOPICS, BridgeFailure, Client, ClientWrites, StatusReply

END = 100
VIEW_NOTE = encode_note(Definition("select 1"), 1, 0)


def topics(*names, leader="node1"):
    partition = PartitionDescription(0, leader, 0, ("node1",), ("node1",), high_watermark=END, records_rate=2.5)
    return [TopicDescription(name, f"id-{name}", {}, (partition,)) for name in names]


def group(name, *inputs, clients=("a program",), lag=0, note="", epoch=1):
    members = tuple(MemberDescription(client, None, client, 1, "stable", inputs, (), (), 0.0) for client in clients)
    offsets = tuple(GroupOffset(topic, 0, END - lag, END, lag, note=note) for topic in inputs)
    return GroupDescription(name, "node1", "stable" if members else "empty", epoch, "", 0, members, offsets)


def writer(name, *outputs, address="10.0.0.7", connections=1):
    return Writer("anonymous", address, name, connections, dict.fromkeys(outputs, Writes(2.5, 0.1)))


def queue(name, topic, workers=1, waiting=0):
    return QueueDescription(name, (topic,), {}, "node1", workers, waiting, 0, 0, 0, 0)


def marks(**facts):
    return {part.name: part.mark for part in Flow(Facts(**facts)).parts.values() if part.mark}


def test_each_program_is_one_part_and_internal_topics_are_hidden():
    facts = Facts(
        topics=topics("raw", "clean", "wall", "backup", "__groups", "_mqtt", "_streams.tidy.pipelines"),
        writers=[
            writer("zbroker-bridge presses", "raw"),
            writer("oven-1", "raw", "deleted"),
            writer("zbroker-app-tidy", "clean", "_streams.tidy.pipelines"),
            writer("zbroker-app-tidy", "clean", address="10.0.0.8"),
            writer("zbroker-view-wall", "wall"),
            writer("zbroker-bridge nightly of group copy", "backup"),
            writer("zbroker-mqtt", "_mqtt"),
            writer("zbroker-admin"),
        ],
        groups=[
            group("tidy", "raw", lag=7, note=APP_NOTE),
            group("wall", "clean", "wall", clients=(), note=VIEW_NOTE, epoch=0),
            group("copy", "clean", clients=["zbroker-bridge to topic:backup"]),
            group("pager", "wall", lag=3),
            group("mqtt", "_mqtt"),
        ],
        apps={"tidy": AppFacts()},
        queues=[queue("rework", "clean")],
    )
    flow = Flow(facts)
    named = {part.id: f"{part.kind} {part.name}" for part in flow.parts.values()}
    assert {(named[one.source], named[one.target], one.rate, one.lag) for one in flow.arrows.values()} == {
        ("bridge presses", "topic raw", 2.5, None),
        ("writer oven-1", "topic raw", 2.5, None),
        ("topic raw", "app tidy", None, 7),
        ("app tidy", "topic clean", 5.0, None),
        ("topic clean", "view wall", None, 0),
        ("view wall", "topic wall", 2.5, None),
        ("topic wall", "group pager", None, 3),
        ("topic clean", "bridge copy", None, 0),
        ("bridge copy", "topic backup", 2.5, None),
        ("topic clean", "queue rework", 2.5, None),
    }
    assert set(flow.parts) == {end for arrow in flow.arrows for end in arrow}
    assert not any(part.mark for part in flow.parts.values())


def test_a_writer_without_a_client_id_is_called_by_its_user_or_its_address():
    users = ("oven", "admin", "anonymous")
    writers = [Writer(user, "10.0.0.7", "zbroker-producer", 1, {"t": Writes(1, 0)}) for user in users]
    parts = Flow(Facts(topics=topics("t"), writers=writers)).parts.values()
    assert [part.name for part in parts] == ["t", "oven", "10.0.0.7", "10.0.0.7"]


def test_an_app_keeps_its_arrows_when_the_nodes_have_forgotten_its_writes():
    app = AppFacts([PipelineFacts("one", ["a"], ["b"]), PipelineFacts("two", ["b", "_streams.loop.x"], ["b"])])
    for is_whole, rate in ((False, None), (True, 0)):
        flow = Flow(Facts(topics=topics("a", "b"), apps={"loop": app}, is_whole=is_whole))
        assert {ends: arrow.pipelines for ends, arrow in flow.arrows.items()} == {
            ("topic:a", "group:loop"): ["one"],
            ("topic:b", "group:loop"): ["two"],
            ("group:loop", "topic:b"): ["one", "two"],
        }
        assert flow.arrows["group:loop", "topic:b"].rate == rate
        assert ("no write is known" in flow.parts["topic:a"].detail) == is_whole


def test_a_view_that_the_nodes_do_not_know_has_stopped_unless_it_may_be_hidden():
    facts = {
        "topics": topics("t", "dead", "idle"),
        "groups": [group(name, "t", clients=(), note=VIEW_NOTE) for name in ("dead", "idle")],
        "writers": [writer("zbroker-view-idle")],
    }
    assert marks(**facts, is_whole=True) == {"dead": "stopped"}
    assert marks(**facts) == {}


def test_a_deleted_topic_leaves_its_view_a_view_and_explains_its_apps_mark():
    facts = Facts(
        topics=topics("t", "wall"),
        writers=[writer("zbroker-view-wall", "wall")],
        groups=[group("stuck", "t", lag=50, note=APP_NOTE), group("edited", "t", note=APP_NOTE)],
        apps=dict.fromkeys(["stuck", "edited"], AppFacts([PipelineFacts("p", ["t"], ["deleted"])])),
        findings=[Finding("view_failing", "wall", "", "", True)],
        earlier_ends={("id-t", 0): END},
        is_whole=True,
    )
    view, stuck, edited = (Flow(facts).parts[f"group:{name}"] for name in ("wall", "stuck", "edited"))
    assert (view.kind, view.mark, stuck.mark, edited.mark) == ("view", "problem", "behind", "")
    assert missing_arrows(facts) == {("group:stuck", "topic:deleted")}


@pytest.mark.parametrize("sentence", [None, "", "The cause: there is no topic 'other'"])
@pytest.mark.parametrize(
    ("node_facts", "mark", "missing"),
    [
        ({"missing_views": ["wall"]}, "stopped", set()),
        ({"failed_views": [BridgeFailure("wall", "no input", True, missing_topic="gone")]}, "problem", {"topic:gone"}),
    ],
)
def test_a_failing_view_is_drawn_alike_in_any_wording(node_facts, mark, missing, sentence):
    (sent,) = run_checks(NODE_CHECKS, NodeFacts(node="hall", **node_facts))
    finding = Finding(**asdict(sent) | ({} if sentence is None else {"sentence": sentence}))
    facts = Facts(topics=topics("wall"), findings=[finding], is_whole=True)
    assert Flow(facts).parts["group:wall"].mark == mark
    assert {source for source, _ in missing_arrows(facts)} == missing

    of_0_28 = replace(facts, findings=[Finding(finding.code, finding.subject, finding.sentence, "", True)])
    assert (Flow(of_0_28).parts["group:wall"].mark, missing_arrows(of_0_28)) == ("problem", set())


def missing_arrows(facts):
    flow = Flow(facts)
    return {ends for ends in flow.arrows if any(flow.parts[end].mark == "missing" for end in ends)}


def test_a_deleted_topic_is_drawn_while_a_bridge_a_view_or_a_writer_needs_it():
    def asking(one):
        return replace(one, missing_topics={"gone", "typo"})

    facts = Facts(
        topics=topics("t", "wall"),
        writers=[
            asking(writer("oven", "t", "gone")),
            asking(writer("ended", "gone", connections=0)),
            writer("moved on", "t", "gone"),
            writer("zbroker-bridge failing", "gone", connections=0),
            writer("zbroker-bridge retired", "gone", connections=0),
            writer("zbroker-view-wall", "wall"),
        ],
        groups=[replace(group("export", "gone", "none*", NO_TOPICS, clients=["zbroker-bridge to sql:x"]), offsets=())],
        findings=[
            Finding("view_failing", "wall", "", "", True, missing_topic="gone"),
            Finding("service_failing", "failing@a", "", "", True),
        ],
        is_whole=True,
    )
    writes = {("writer:10.0.0.7 oven", "topic:gone"), ("bridge:failing gone", "topic:gone")}
    assert missing_arrows(facts) == writes | {("topic:gone", "group:export"), ("topic:gone", "group:wall")}
    assert missing_arrows(replace(facts, is_whole=False)) == writes  # the topic may only be hidden
    assert missing_arrows(replace(facts, topics=topics("t", "wall", "gone"))) == set()


@pytest.mark.parametrize("clients", [["zbroker-notify"], []], ids=["running", "stopped"])
def test_notify_is_one_box(clients):
    facts = Facts(
        topics=topics("alarms", "zbroker.notify.12345678"),
        writers=[writer("zbroker-producer", "zbroker.notify.12345678")],
        groups=[
            group("notify", "alarms", clients=clients),
            group("notify.0123456789ab", "alarms", clients=clients),
            group("notify.followed", "alarms", clients=()),
            group("other", "alarms"),
            group("other.0123456789ab", "alarms"),
        ],
    )
    assert [part.name for part in Flow(facts).parts.values()] == ["alarms", "notify", "other", "other.0123456789ab"]


def test_a_waiting_bridge_has_its_services_reason_whatever_its_group_is_called():
    copy = ServiceDescription(
        "export",
        "hall",
        "waiting",
        bridges=dict.fromkeys(["db", "new", "well"]),
        waiting={"db": 400, "new": 35},
        waiting_causes={"db": "s3cret", "new": "s3cret"},
        waiting_reasons={"db": "connection refused by db:5432"},
        groups={"db": "to-db", "well": "to-share"},
    )
    facts = Facts(
        topics=topics("t"),
        groups=[group("to-db", "t", clients=()), group("to-share", "t")],
        findings=[Finding("service_waiting", "export@hall", "", "", False)],
        services=[copy],
    )
    waited = "The service export on hall has waited for"
    assert [(one.kind, one.name, one.mark, one.why, len(one.findings)) for one in Flow(facts).parts.values()][1:] == [
        ("bridge", "to-db", "waiting", f"{waited} 7 min: connection refused by db:5432.", 1),
        ("bridge", "to-share", "", "", 0),
        ("bridge", "new", "waiting", f"{waited} 35 s. `zbroker service describe export` has the cause.", 1),
    ]


def test_a_services_bridges_have_their_arrows_before_they_have_moved_a_record():
    copy = ServiceDescription(
        "links", "hall", "waiting", bridges=dict.fromkeys(["out", "in"]), waiting={"out": 40, "in": 40},
        reads={"out": "oven-*"}, writes={"in": "doors"},
    )  # fmt: skip
    assert set(Flow(Facts(topics=topics("oven-1", "oven-2", "doors"), services=[copy])).arrows) == {
        ("topic:oven-1", "service:links out"),
        ("topic:oven-2", "service:links out"),
        ("service:links in", "topic:doors"),
    }


def test_a_reader_has_been_behind_since_its_next_record_arrived():
    groups = [group("slow", "t", "u", lag=20), group("stopped", "t", lag=50, clients=()), group("well", "t")]
    facts = Facts(topics=topics("t", "u"), groups=groups, earlier_ends={("id-t", 0): END, ("id-u", 0): END})
    slow_t, stopped, slow_u = Flow(facts).overdue
    assert stopped == Position("t", "id-t", 0, END - 50)
    parts = Flow(replace(facts, waited_s={slow_t: 40, slow_u: 3 * 3600})).parts
    assert [parts[f"group:{one.name}"].delay for one in groups] == ["It has been behind for 3 h.", BEHIND, ""]


def test_a_bridge_without_a_name_is_only_gone_once_another_bridge_writes_its_topic():
    writers = [
        writer("zbroker-bridge from pull:old", "t", connections=0),
        writer("zbroker-bridge named", "t", connections=0),
        writer("zbroker-bridge from pull:new", "t"),
    ]
    assert marks(topics=topics("t"), writers=writers) == {"pull:old": "gone", "named": "stopped"}


def test_parts_that_have_stopped_are_marked_and_a_writer_is_only_gone():
    assert marks(
        topics=[*topics("t", "wall"), *topics("leaderless", leader=None)],
        writers=[
            writer("import", "t", connections=0),
            writer("zbroker-bridge from sub:tcp://press:1", "wall", connections=0),
            writer("zbroker-view-wall", "wall", connections=0),
            writer("zbroker-bridge moved", "t", connections=0),
            writer("zbroker-bridge moved", "t", address="10.0.0.8"),
        ],
        groups=[
            group("wall", "t", clients=(), note=VIEW_NOTE, epoch=0),
            group("ended", "t", clients=(), note=APP_NOTE),
            group("left", "t", clients=()),
            group("never joins", "t", clients=(), epoch=0),
        ],
        apps={"ended": AppFacts(), "failed": AppFacts(error="KeyError")},
        queues=[queue("deserted", "t", workers=0, waiting=1), queue("nightly", "t", workers=0)],
    ) == {"import": "gone"} | dict.fromkeys(
        ["sub:tcp://press:1", "wall", "ended", "failed", "left", "deserted", "leaderless"], "stopped"
    )


def test_a_reader_is_behind_only_if_it_has_not_finished_what_waited_a_while_ago():
    facts = {
        "topics": topics("t"),
        "groups": [
            group("slow", "t", lag=12),
            group("busy", "t", lag=10),
            group("before a marker", "t", lag=11),
            group("pausing view", "t", lag=90, note=encode_note(Definition("from t", every=60_000), 1, 0)),
            group("archive", "t", lag=90, clients=["zbroker-bridge to parquet:/mnt/nas"]),
            group("notify", "t", lag=90, clients=["zbroker-notify"]),
        ],
        "queues": [queue("long", "t", waiting=11), queue("short", "t", waiting=10)],
    }
    assert marks(**facts, earlier_ends={("id-t", 0): END - 10}) == {"slow": "behind", "long": "behind"}
    assert marks(**facts, earlier_ends={("id of a deleted topic", 0): END}) == {}


@pytest.mark.parametrize(("lag", "marked"), [(60, {}), (62, {"view": "behind"})])
def test_a_view_is_excused_only_for_its_pause(lag, marked):
    view = group("view", "t", lag=lag, note=encode_note(Definition("from t", every=60_000), 1, 0))
    ends = {"earlier_ends": {("id-t", 0): END - 10}, "ends_before_pauses": {60: {("id-t", 0): END - 60}}}
    assert marks(topics=topics("t"), groups=[view], **ends) == marked


@pytest.mark.parametrize("pause", [1, 60, 3600])
def test_a_few_looks_reach_back_over_a_pause(pause):
    history = EndHistory()
    for second in range(10_000):
        history.add({("t", 0): second}, second)
        earlier = history.earlier(second, pause).get(("t", 0))
        assert (
            earlier is None if second < BEHIND_S + pause else 0 <= second - earlier - BEHIND_S - pause < 5 + pause / 2
        )
        assert len(history._looks) <= 40


def test_old_offsets_and_old_counts_mark_nothing():
    moved = group("moved", "old", "new")
    old, new = moved.offsets
    moved = replace(moved, offsets=(replace(old, offset=0, lag=END), replace(new, member="a program")))
    stale = replace(queue("stale", "old", workers=0, waiting=50), incomplete=True)
    ends = {("id-old", 0): END, ("id-new", 0): END}
    assert marks(topics=topics("old", "new"), groups=[moved], queues=[stale], earlier_ends=ends) == {}


def test_an_app_without_a_group_has_stopped_unless_the_group_may_be_hidden():
    assert marks(apps={"reset": AppFacts()}, is_whole=True) == {"reset": "stopped"}
    assert marks(apps={"reset": AppFacts()}) == {}


def test_a_running_bridge_does_not_hide_another_of_its_name():
    writers = [writer("zbroker-bridge feed", "a"), writer("zbroker-bridge feed", "b", address="x", connections=0)]
    assert marks(topics=topics("a", "b"), writers=writers) == {"feed": "stopped"}


def test_a_finding_belongs_to_the_part_of_its_kind_and_name():
    subjects = {
        "app_failing": "same",
        "queue_dead_jobs": "same",
        "schema_violations": "same",
        "view_failing": "wall",
        "bridge_dropping": "topic:same",
        "service_waiting": "feed@node2",
        "bridge_failing": "export",
        "node_down": "same",
    }
    facts = Facts(
        topics=topics("same", "wall"),
        writers=[writer("zbroker-bridge", "same"), writer("zbroker-bridge feed", "same")],
        groups=[
            group("wall", "same", note=VIEW_NOTE),
            group("export", "same", clients=["zbroker-bridge to sql:sqlite:///x"]),
        ],
        apps={"same": AppFacts()},
        queues=[queue("same", "same")],
        findings=[Finding(code, subject, "", "", True) for code, subject in subjects.items()],
    )
    marked = [part for part in Flow(facts).parts.values() if part.mark == "problem"]
    assert {(part.kind, part.name, *(one.code for one in part.findings)) for part in marked} == {
        ("app", "same", "app_failing"),
        ("queue", "same", "queue_dead_jobs"),
        ("topic", "same", "schema_violations"),
        ("view", "wall", "view_failing"),
        ("bridge", "no name", "bridge_dropping"),
        ("bridge", "feed", "service_waiting"),
        ("bridge", "export", "bridge_failing"),
    }


@pytest.mark.parametrize(
    "bridge",
    [BridgeWriter(), BridgeWriter("orders from shop"), BridgeWriter(source="mqtt://a/b c"), BridgeWriter(group="g")],
)
def test_a_bridge_is_recognised_by_its_client_id(bridge):
    assert parse_bridge_writer(bridge.client_id) == bridge
    assert parse_bridge_writer(f"my {bridge.client_id}") is parse_bridge_writer("zbroker-bridges") is None


# Folding ---


def boxes(**facts):
    return sorted((box[0], len(box)) for box in fold(Flow(Facts(**facts))))


def test_devices_fold_with_their_topics_and_their_groups_whatever_their_state():
    meters = [f"meter.{number:03}" for number in range(200)]
    commands = [f"command.{number:03}" for number in range(200)]
    devices = [writer(f"dev-{name[-3:]}", name, connections=number % 2) for number, name in enumerate(meters[:150])]
    groups = [group(f"dev-{name[-3:]}", name, clients=["x"] * (number % 2)) for number, name in enumerate(commands)]
    assert boxes(
        topics=topics(*meters, *commands, "orders", "meter.total"),
        writers=[*devices, writer("shop", "orders")],
        groups=[*groups, group("sum", *meters, note=APP_NOTE)],
        apps={"sum": AppFacts([PipelineFacts("total", meters, ["meter.total"])])},
    ) == [
        ("group:dev-000", 200),
        ("topic:command.000", 200),
        ("topic:meter.000", 200),
        ("writer:10.0.0.7 dev-000", 150),
    ]


def test_topics_with_unlike_names_fold_if_they_are_many_and_have_the_same_readers_or_writers():
    rooms = [f"{letter}-room" for letter in "abcdefghijkl"]
    assert boxes(topics=topics(*rooms), groups=[group("heating", *rooms)]) == [("topic:a-room", 12)]
    assert boxes(topics=topics(*rooms), writers=[writer("gateway", *rooms)]) == [("topic:a-room", 12)]
    assert boxes(topics=topics(*rooms), writers=[writer(name, name) for name in rooms]) == []
    assert boxes(topics=topics(*rooms[:UNFOLDED_MAX])) == []


def test_a_picture_stays_small_however_unlike_its_parts_are():
    names = ["".join(letters) for letters in itertools.product("abcdefghijklm", repeat=3)]
    facts = {"topics": topics(*names), "writers": [writer(name, name) for name in names], "apps": {"sum": AppFacts()}}
    assert len(names) > DRAWN_MAX
    assert boxes(**facts) == [("topic:aaa", len(names)), ("writer:10.0.0.7 aaa", len(names))]


def test_views_and_apps_that_do_different_work_never_fold():
    names = [f"shop-{number}" for number in range(20)]
    groups = [group(name, "orders", note=VIEW_NOTE) for name in names]
    assert boxes(topics=topics("orders", *names), groups=groups) == []


# Two looks ---


def test_a_writers_rate_is_the_sum_of_all_nodes_and_is_unknown_where_a_count_is_missing():
    def status(records, connections=1):
        client = Client(name="oven", connections=connections, wrote_ago=500, topic="t")
        client.writes = [ClientWrites("t", records, 500)]
        return StatusReply(client_list=[client])

    def rate(now, **statuses):
        (found,) = meter.measure(statuses, now)
        return found.writes["t"].rate

    meter = WriterMeter()
    assert rate(10, a=status(1000), b=status(50)) is None
    assert rate(12, a=status(1010), b=status(54)) == 7
    assert rate(14, a=status(6), b=None) == 3, "a has restarted"
    assert rate(16, a=status(6), b=status(90)) is None, "b was not counted last time"
    assert meter.measure({"a": status(6, connections=0), "b": status(90)}, 20)[0].connections == 1


def test_earlier_ends_are_the_newest_that_are_old_enough():
    history = EndHistory()
    for second in range(1000):
        history.add({("t", 0): second}, second)
        earlier = history.earlier(second).get(("t", 0))
        assert earlier is None if second < BEHIND_S else BEHIND_S <= second - earlier < BEHIND_S + 5
    assert len(history._looks) <= 8
