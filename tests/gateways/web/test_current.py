"""What a wall display relies on: complete last values, the event `status`, and its static files."""

import asyncio
from itertools import takewhile
from types import SimpleNamespace

import pytest

from zbroker import Producer
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.producer.partitioner import partition_of
from zbroker.client.records import Record
from zbroker.data.views.findings import Reporter, Trouble
from zbroker.formats.times import now_ms
from zbroker.gateways.reading.positions import Position
from zbroker.gateways.reading.spans import Entry, Span
from zbroker.gateways.web.availability import has_outage
from zbroker.gateways.web.bookmarks import Progress
from zbroker.gateways.web.last_values import Newest
from zbroker.gateways.web.snapshots import Snapshots
from zbroker.gateways.web.static import OwnersFiles
from zbroker.protocol.messages import Finding, MetadataReply, Partition, Topic

pytestmark = [pytest.mark.slow, pytest.mark.keyless("a wall display has no key")]

PRESENT = {"from_": "last-values", "until": "latest"}
PEM = f"-----BEGIN PRIVATE KEY-----\n{'A' * 64}\n-----END PRIVATE KEY-----\n"


def values_before(stream, is_last=lambda event: event.name == "end"):
    events = takewhile(lambda event: not is_last(event), stream.events)
    return [event.data["value"] for event in events if event.name == "message"]


def test_resumed_last_values_keep_a_key_that_was_overwritten(caller, topic):
    for key in "abc":
        caller.post(topic, f"{key}1", key=key)
    page = caller.page(topic, limit=1, **PRESENT)
    caller.post(topic, "b2", key="b")
    assert caller.values(topic, from_=page["next"], until="latest") == ["b1", "c1"]
    with caller.follow(topic, page["next"], **PRESENT) as stream:
        assert values_before(stream) == ["b1", "c1"]


def test_the_end_moves_if_compaction_has_removed_a_last_value():
    newer = [Entry(Record("t", 0, 2, 0, b"b", b"b2", ()))]
    reader = SimpleNamespace(
        compacts=True,
        read=lambda *_, **__: asyncio.sleep(0, Span(newer, Position(3))),
        position_at=lambda offset: asyncio.sleep(0, Position(offset)),
    )
    progress = Progress(Position(1), snapshot_end=2, end=2)
    span = asyncio.run(Snapshots(None, None)._span_of(reader, progress, Newest(newer, [], {}, Position(3))))
    assert (span.entries, span.is_last, progress.end) == ([], False, 3)


def test_a_key_in_several_partitions_has_all_values_and_the_newest_last(caller, admin, producer, topic):
    topic += ".shared"
    admin.create_topic(topic, 3)
    start = now_ms()
    for number, (key, partition) in enumerate(zip("aaabbb", [2, 1, 0, 0, 1, 2], strict=True)):
        producer.send(topic, str(number), key, partition=partition, timestamp=start + number).result()
    assert caller.values(topic, **PRESENT) == [0, 1, 2, 3, 4, 5]
    last_id = None
    for number in range(6):
        with caller.follow(topic, last_id, from_="last-values") as stream:
            assert stream.values(1) == [number]
            last_id = stream.last_id
            assert [stream.next().data["value"] for _ in range(5 - number)] == list(range(number + 1, 6))
    with caller.follow(topic, limit=2, **PRESENT) as stream:
        assert values_before(stream) == [0, 1]


@pytest.mark.parametrize(("before", "after", "expected"), [([None], "new", []), ([], None, ["old"])])
def test_a_moved_key_keeps_its_state_of_the_first_page(caller, admin, producer, topic, before, after, expected):
    topic += ".paged"
    admin.create_topic(topic, 2)
    key = next(key for key in map(str, range(99)) if partition_of(key.encode(), 2) == 1)
    start = now_ms() - 10
    producer.send(topic, "first", "a", partition=0, timestamp=start).result()
    producer.send(topic, "old", key, partition=0, timestamp=start).result()
    producer.send(topic, "last", "b", partition=0, timestamp=start).result()
    for value in before:
        producer.send(topic, value, key).result()
    page = caller.get(f"/topics/{topic}/records", limit=1, **PRESENT).json
    producer.send(topic, after, key).result()
    assert caller.values(topic, from_=page["next"], until="latest") == [*expected, "last"]


def test_a_moved_keys_old_value_never_comes_last(caller, admin, producer, topic):
    topic += ".moved"
    admin.create_topic(topic, 2)
    keys = (key for key in map(str, range(99)) if partition_of(key.encode(), 2) == 1)
    now = now_ms()
    for old_time, new_time, value in [(now - 1, now, None), (2 * now, now, "a"), (now - 1, now, "b"), (now, 5, "c")]:
        key = next(keys)
        producer.send(topic, "old", key, partition=0, timestamp=old_time).result()
        producer.send(topic, value, key, timestamp=new_time).result()
    assert caller.values(topic, **PRESENT) == ["a", "b", "c"]
    with caller.follow(topic, **PRESENT) as stream:
        assert values_before(stream) == ["a", "b", "c"]


@pytest.mark.long
def test_a_stream_behind_an_open_transaction_is_not_current(caller, servers, topic):
    with Producer(servers, transactional_id=topic) as holder, caller.follow(topic, status="true") as stream:
        with holder.transaction() as transaction:
            transaction.send(topic, "open", partition=0)
            holder.flush()
            caller.post(topic, "held", partition=0)
            assert any(stream.next().data["reason"] == "catching_up" for _ in range(8))
        assert values_before(stream, lambda event: event.name == "status" and event.data["current"]) == ["open", "held"]


@pytest.mark.parametrize(("is_warning", "reason"), [(False, "unavailable"), (True, None)])
def test_a_stream_of_a_failing_view_is_not_current(caller, servers, topic, is_warning, reason):
    with BatchClient(servers) as client:
        reporter = Reporter(client)
        reporter.report({topic: Trouble("a typo", (topic,), is_warning)}, 0)
        with caller.follow(topic, status="true") as stream:
            assert any(stream.next().data["reason"] == reason for _ in range(3))
            assert stream.next().data["reason"] == reason
            reporter.report({}, 0)
            assert any(stream.next().data["current"] for _ in range(8))


def test_the_id_of_a_waiting_stream_continues_at_the_time_of_its_request(caller, topic):
    waiting_id = f"p0o{now_ms() - 60_000}"
    caller.post(topic, "fire")
    with caller.follow(topic, waiting_id) as stream:
        assert stream.values(1) == ["fire"]
    assert stream.last_id.startswith("p0_")


@pytest.mark.parametrize(("start", "count"), [("last-values", 4500), ("earliest", 4500), ("latest", 0)])
def test_a_stream_is_current_only_after_its_records(caller, producer, topic, start, count):
    for number in range(count):
        producer.send(topic, "1", str(number))
    producer.flush()
    with caller.follow(topic, from_=start, status="true") as stream:
        assert len(values_before(stream, lambda event: event.name == "status" and event.data["current"])) == count


@pytest.mark.parametrize(
    ("controller", "leader", "isr", "full", "expected"),
    [
        ("a", "a", "ab", "c", False),
        (None, "a", "ab", "c", True),
        ("a", None, "ab", "c", True),
        ("a", "a", "a", "c", True),
        ("a", "a", "ab", "a", True),
    ],
)
def test_outages_that_the_cluster_reports(controller, leader, isr, full, expected):
    partitions = [Partition(partition=0, leader=leader, isr=list(isr))]
    topic = Topic(name="t", partitions=partitions, settings={"min_insync": 2})
    cluster = MetadataReply(controller=controller, findings=[Finding("disk_full", full)])
    assert has_outage(cluster, [(topic, 0)]) is expected


def test_a_folders_redirect_is_relative(caller, static):
    (static / "hall 1").mkdir()
    (static / "hall 1/index.html").write_text("the hall")
    assert caller.get("/hall%201?line=2").headers["location"] == "./hall%201/?line=2"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
def test_no_private_key_is_served(tmp_path, encoding):
    def is_served(text):
        (tmp_path / "file").write_text(text, encoding=encoding)
        return OwnersFiles(tmp_path).lookup_path("file")[1] is not None

    for text in [PEM, f"tls: |\n  {PEM}", repr(PEM), PEM.replace("\n", " "), "x" * ((1 << 20) - 9) + PEM]:
        assert not is_served(text)
    assert is_served(PEM.replace("PRIVATE", "PUBLIC"))
    assert is_served('if (text.startsWith("-----BEGIN PRIVATE KEY-----")) parse(text);')
