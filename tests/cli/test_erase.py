"""`topic erase` and `Admin.erase_records` against a real node, with the commands in this process."""

import asyncio
import contextlib
import datetime
import itertools
import json
from functools import partial

import pytest
from support.loading import Topic
from support.patience import PATIENCE

from zbroker import Admin, AsyncAdmin, Consumer, Producer
from zbroker.backup import backup, backup_job, restore
from zbroker.backup.transaction_watch import TransactionWatch
from zbroker.cli import erasing, terminal
from zbroker.cli.commands import produce as command
from zbroker.cli.loading import file_loading, file_once
from zbroker.client.admin import erase_operations, operations, selected_records
from zbroker.client.admin.admin import BaseAdmin
from zbroker.client.admin.partition_history import find_topic
from zbroker.client.records import TopicPartition
from zbroker.errors import Forbidden, InvalidRequest, ProducerFenced, TopicChanged
from zbroker.protocol import messages
from zbroker.protocol.batch import HEADER_SIZE, encode_batch, finish_batch, iter_batches, stamp
from zbroker.protocol.packs import make_pack
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import running_node

pytestmark = pytest.mark.slow

MARCH = 1_772_323_200_000
"""2026-03-01T00:00Z."""
DAY = 86_400_000
READING = ("--csv", "--time-field", "time", "--key-field", "key")
WEEK = ("--record-key", "inv3", "--from", "2026-03-02T00:00Z", "--until", "2026-03-09T00:00Z")


@pytest.fixture(scope="module")
def admin(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("node")) as node, Admin(node.servers, PATIENCE) as client:
        client.address = node.servers
        yield client


@pytest.fixture(autouse=True)
def _keep_the_log(monkeypatch):
    monkeypatch.setattr(command, "log_to_stderr", lambda: None)
    monkeypatch.setattr(command, "stop_client_log", lambda: None)


@pytest.fixture(autouse=True)
def _without_gateways(monkeypatch):
    monkeypatch.setattr(erase_operations, "ANNOUNCING_S", 0)


def table(keys, days, kwh):
    return "time,key,kwh\n" + "".join(f"2026-03-{day:02}T00:00Z,{key},{kwh}\n" for day in days for key in keys)


def filled(admin, **settings):
    topic = Topic(admin, partitions=2, **settings)
    topic.load(table(["inv3", "inv4"], range(1, 11), 1000), *READING, name="march.csv")
    return topic


@pytest.fixture
def topic(admin):
    return filled(admin)


def readings(topic):
    """Returns each record's key, day and value."""
    values = ((record, json.loads(record.value)) for record in topic.records())
    return sorted((one.key.decode(), (one.timestamp - MARCH) // DAY + 1, value["kwh"]) for one, value in values)


RIGHT = table(["inv3"], range(2, 9), 1)
CORRECTED = [
    (key, day, 1 if key == "inv3" and 2 <= day < 9 else 1000) for key in ("inv3", "inv4") for day in range(1, 11)
]


def correct(topic):
    topic.erase(*WEEK, "--once", "week.csv")
    topic.load(RIGHT, *READING, name="week.csv")


def send(topic, key, value=b"{}", name=None, **options):
    with Producer(topic.admin.address) as producer:
        producer.send(name or topic.name, value, key, **options)


# The command ---


def test_it_counts_and_asks_first(topic, monkeypatch):
    monkeypatch.setattr(terminal, "can_ask", lambda: True)
    said = topic.erase(*WEEK, answer="n\n", status=1)
    assert said.index("rows of march.csv, which `produce --once` will not load again") < said.index("for good?")
    assert f"erase 7 records of topic {topic.name} with the key 'inv3' from 2026-03-02T00:00:00.000Z until" in said
    assert len(topic.records()) == 20
    assert f"erased 7 records of {topic.name}" in topic.erase(*WEEK, answer="y\n")
    assert readings(topic) == [one for one in CORRECTED if one[2] == 1000]
    (line,) = topic.erase(*WEEK, "--yes").splitlines()
    assert "warning: erased 0 records, since" in line


@pytest.mark.parametrize(
    ("options", "days"),
    [
        (["--from", "2026-03-09T00:00Z"], range(1, 9)),
        (["--until", "2026-03-02", "--time-zone", "-01:00"], range(3, 11)),
        (["--until", "2026-03-02", "--time-zone", "Europe/Berlin"], range(2, 11)),
        (["--record-key", "inv3", "--record-key", "inv4"], []),
    ],
)
def test_what_the_options_select(topic, options, days):
    assert f"erased {20 - 2 * len(days)} records" in topic.erase(*options)
    assert readings(topic) == [(key, day, 1000) for key in ("inv3", "inv4") for day in days]


@pytest.mark.parametrize(
    ("options", "status", "problem"),
    [
        ([], 2, "say which records to erase"),
        (["--from", "earliest"], 2, "say which records to erase"),
        (["--record-key", ""], 2, "found nothing"),
        (["--from", "2026-03-02", "--until", "2026-03-02"], 2, "--from must be before --until"),
        (["--from", "-1h", "--once", "a"], 2, "the same in each run"),
        (["--record-key", "inv3", "--once", ""], 2, "--once needs a name"),
        (["--record-key", "INV3"], 1, "no record with the key 'INV3' (did you mean 'inv3'?). Nothing was erased"),
        (["--record-key", "inv3", "--record-key", "inv04", "--once", "a"], 1, "(did you mean 'inv4'?)"),
        (["--record-key", "inv3", "--from", "2027-01-01T00:00Z"], 1, "no record with the key 'inv3' from 2027-01-01"),
    ],
)
def test_a_likely_mistake_erases_nothing(topic, options, status, problem):
    assert problem in topic.erase(*options, "--yes", status=status)
    assert not find_topic(topic.admin, topic.name).erasures


def test_a_key_that_only_an_archive_may_have_is_erased(admin, topic):
    for partition, end in admin.offsets(topic.name).items():
        admin.delete_records(topic.name, partition, end)
    assert "An archive or a backup may have older records" in topic.erase("--record-key", "inv3", status=1)
    assert len(find_topic(admin, topic.name).erasures) == 1


@pytest.mark.parametrize("once", [[], ["--once", "forget"]])
def test_a_key_that_a_compacted_topic_lacks_is_no_success(admin, once):
    said = filled(admin, cleanup="compact").erase("--record-key", "1017", *once, status=1)
    assert "no record with the key '1017'" in said
    assert "erased 0 records" in said
    assert "disks" not in said


def test_an_erasures_tombstone_is_not_counted(admin):
    topic = Topic(admin, cleanup="compact")
    send(topic, "17")
    assert "erased 1 record of" in topic.erase("--record-key", "17")
    (line,) = topic.erase("--record-key", "17").splitlines()
    assert "erased 0 records" in line


def test_a_mistyped_topic_gets_a_suggestion(admin, topic):
    admin.create_topic("customers")
    topic.name = "customer"
    assert topic.erase("--record-key", "17", status=1).endswith("no topic 'customer', did you mean 'customers'?\n")


def test_it_neither_waits_for_an_open_transaction_nor_misses_records_behind_it(admin):
    topic = Topic(admin, partitions=1)
    with Producer(admin.address, transactional_id=topic.name) as producer, producer.transaction() as transaction:
        transaction.send(topic.name, b"1", "a").result(PATIENCE)
        send(topic, "a")
        assert "erased 2 records" in topic.erase("--record-key", "a")
        transaction.send(topic.name, b"2", "a")
    assert topic.values() == [2]


def test_a_key_of_aborted_records_is_erased(admin, topic):
    with Producer(admin.address, transactional_id=topic.name) as producer, contextlib.suppress(KeyError):  # noqa: SIM117
        with producer.transaction() as transaction:
            transaction.send(topic.name, b"1", "aborted").result(PATIENCE)
            raise KeyError
    assert "erased 0 records" in topic.erase("--record-key", "aborted")


@pytest.mark.parametrize("since", [None, MARCH + 50])
def test_packs_and_runs_are_counted_between_any_offsets(monkeypatch, since):
    plain = bytearray()
    for offset in range(300):
        row = (0, b"ab"[offset % 2 :][:1], b"1", ())
        batch = encode_batch(
            [None if offset == 120 else row], base_timestamp=MARCH + offset, max_timestamp=MARCH + offset
        )
        stamp(batch, base_offset=offset, append_time=1, run_time=1, leader_epoch=0, stamp_attributes=0)
        plain += batch
    found = list(iter_batches(plain))
    chunk = b"".join(make_pack(plain, *zip(*found[first : first + 100], strict=True)) for first in (0, 100))
    chunk += plain[found[200][0] :]

    operation = selected_records.tally(
        messages.Topic(name="t"), [range(10, 290)], selected_records.Selection((b"a",), since)
    )
    (request,) = operation.send(None)
    request.on_body(chunk)
    with pytest.raises(StopIteration) as end:
        operation.send([messages.FetchReply(next_offset=300)])
    assert end.value.value.count == len(range(50 if since else 10, 290, 2)) - 1


def test_a_topic_that_is_replaced_during_the_question_keeps_its_records(admin, topic, monkeypatch):
    def replace(*_, **__):
        admin.delete_topic(topic.name)
        admin.create_topic(topic.name)
        send(topic, "inv3")

    monkeypatch.setattr(erasing, "confirm", replace)
    with pytest.raises(TopicChanged):
        topic.erase("--record-key", "inv3")
    assert len(topic.records()) == 1


def test_it_names_the_groups_that_have_read_the_topic(admin, topic):
    with Consumer(admin.address, topic.name, group="billing", start="earliest", until_end=True) as consumer:
        list(consumer)
    said = topic.erase(*WEEK)
    assert "may have copies of their own: billing\n" in said
    assert not any(word in said for word in ("view", "job", "tombstone"))


def test_it_names_a_batch_that_cannot_be_decoded(admin):
    topic = Topic(admin, partitions=1)
    send(topic, "inv3", timestamp=MARCH + DAY)
    data = bytearray(HEADER_SIZE) + b"\x91\xa4inv3"
    batch = finish_batch(data, 1, codec=0, base_timestamp=MARCH, max_timestamp=MARCH)
    place = TopicPartition(topic.name, 0)
    admin._run(operations.ask(messages.Produce(topic.name), messages.ProduceReply, place, body=bytes(batch)))
    assert "decode" not in topic.erase("--record-key", "inv3", "--from", "2026-03-02T00:00Z")
    assert f"no reader can decode: {topic.name}/0 at offset 1." in topic.erase("--record-key", "inv3")


def test_it_says_which_nodes_still_have_the_bytes():
    partition = messages.Partition(partition=0, replicas=["a", "b", "c"])
    topic = messages.Topic(name="t", partitions=[partition], erasing=("b", "c"))
    nodes = [messages.Node(name=name, host=name, port=1, alive=name != "c") for name in "abc"]
    assert erasing.describe_replicas(topic, nodes).startswith(
        "they are gone from the disks of a; they leave the disks of b in the background; they leave the disks of c, now"
    )


# Failed records ---


def test_failed_records_are_erased_unless_those_of_other_topics_would_go_too(admin, topic):
    refused, app, bridge = (
        f"_mqtt.refused.{topic.name}",
        f"_streams.{topic.name}.errors",
        f"zbroker.refused.{topic.name}",
    )
    admin.create_topics([refused, app, bridge], partitions=1)
    for name, key, origin in [
        (refused, "inv3", None), (refused, "inv4", None), (refused, "inv9", None),
        (app, "inv3", topic.name), (app, "inv4", "other"), (bridge, "inv3", topic.name), (bridge, "inv3", "other"),
    ]:  # fmt: skip
        send(topic, key, name=name, headers={"zbroker.topic": origin} if origin else {})
    said = topic.erase("--record-key", "inv3", "--record-key", "inv9")
    assert f"erased 2 failed records in {refused}" in said
    assert f"{bridge} keeps 1 failed record of this topic: it also has records of other topics" in said

    def keys(name):
        with Consumer(admin.address, name, start="earliest", until_end=True) as consumer:
            return [record.key for record in consumer]

    assert [keys(name) for name in (refused, app, bridge)] == [[b"inv4"], [b"inv4"], [b"inv3", b"inv3"]]
    admin.delete_topic(bridge)


# Compacted topics ---


@pytest.mark.parametrize("once", [None, "forget"])
def test_each_partition_of_a_compacted_topic_that_has_a_key_gets_its_tombstone(admin, once):
    topic = Topic(admin, partitions=3, cleanup="compact", max_batch="1KiB")
    keys = [b"customer %03d" % number for number in range(100)]
    with Producer(admin.address, batch_bytes=200) as producer:
        for key, partition in [*((key, 0) for key in keys), (keys[0], 2), (b"other", 1)]:
            producer.send(topic.name, b"1", key, partition=partition)
    with pytest.raises(InvalidRequest, match="a period cannot be erased"):
        admin.erase_records(topic.name, keys=keys, since=MARCH, once=once)
    assert all(record.value for record in topic.records())
    admin.erase_records(topic.name, keys=keys, once=once)
    found = sorted((record.partition, record.key, record.value) for record in topic.records())
    assert found == [*((0, key, None) for key in keys), (1, b"other", b"1"), (2, keys[0], None)]
    compaction, erasure = find_topic(admin, topic.name).erasures
    assert compaction.is_compaction
    assert compaction.ends[0][0] >= erasure.ends[0][0] + len(keys)


def test_a_late_tombstone_does_not_delete_the_correction_of_another_run(admin, monkeypatch):
    topic = filled(admin, cleanup="compact")
    write = erase_operations._write_tombstones

    def write_late(*arguments):
        monkeypatch.undo()
        topic.erase("--record-key", "inv3", "--once", "week.csv")
        topic.load(RIGHT, *READING, name="week.csv")
        return write(*arguments)

    monkeypatch.setattr(erase_operations, "_write_tombstones", write_late)
    with pytest.raises(ProducerFenced):
        admin.erase_records(topic.name, keys=["inv3"], once="week.csv")
    assert [record.value for record in topic.records() if record.key == b"inv3"][-1]


# Corrections ---


def test_a_correction_runs_twice(topic):
    correct(topic)
    assert topic.erase(*WEEK, "--once", "week.csv").endswith("was made before, so nothing more is erased\n")
    correct(topic)
    assert readings(topic) == CORRECTED
    with pytest.raises(InvalidRequest, match="name"):
        topic.erase("--record-key", "inv4", "--once", "week.csv")


def test_a_correction_may_fill_a_gap(topic):
    said = topic.erase("--record-key", "inv3", "--from", "2027-01-01T00:00Z", "--once", "gap.csv")
    assert f"warning: erased 0 records, since {topic.name} has none with the key 'inv3' from 2027-01-01" in said
    topic.load("time,key,kwh\n2027-01-01T00:00Z,inv3,1\n", *READING, name="gap.csv")
    assert len(topic.records()) == 21


@pytest.mark.parametrize("form", ["--csv", "--jsonl", "--parquet"])
def test_a_correction_that_reaches_beyond_its_erasure_stores_no_row(topic, tmp_path, monkeypatch, form):
    monkeypatch.setattr(file_loading, "READ_SIZE", 50)
    monkeypatch.setattr(file_once, "COMMIT_INTERVAL_S", 0)
    rows = [{"time": f"2026-03-{day:02}T00:00Z", "key": "inv3", "kwh": 1} for day in range(2, 9)]
    data = RIGHT if form == "--csv" else "".join(json.dumps(row) + "\n" for row in rows)
    options = [form, *READING[1:]]
    if form == "--parquet":
        pa, parquet = map(pytest.importorskip, ("pyarrow", "pyarrow.parquet"))
        parquet.write_table(pa.Table.from_pylist(rows), tmp_path / "week.parquet", row_group_size=2)
        options.insert(1, str(tmp_path / "week.parquet"))
    topic.erase(*WEEK[:-1], "2026-03-08T00:00Z", "--once", "week")
    said = topic.load(data, *options, "--on-error", "skip", name="week", status=1)
    assert "has the time 2026-03-08T00:00:00.000Z, but the erased period is from 2026-03-02T00:00:00.000Z until" in said
    assert len(topic.records()) == 14
    topic.erase(*WEEK, "--once", "whole week")
    topic.load(data, *options, name="whole week")
    assert readings(topic) == CORRECTED


@pytest.mark.parametrize(
    ("data", "options", "problem"),
    [
        (RIGHT, [*READING[:3], "--record-key", "inv03"], "line 2 has the key 'inv03', which is not among the erased"),
        (RIGHT, READING[:3], "line 2 has no key"),
        (RIGHT, ["--csv", *READING[3:]], "line 2 has no time of its own"),
        ('{"key": "inv4", "value": {"kwh": 1}}\n', ["--json"], "record 1 has the key 'inv4'"),
        ("inv4=1\n", ["--key-separator", "="], "record 1 has the key 'inv4'"),
    ],
)
def test_rows_with_other_keys_or_times_are_loaded_under_another_name(topic, data, options, problem):
    topic.erase(*WEEK, "--once", "week.csv")
    assert problem in topic.load(data, *options, name="week.csv", status=1)
    assert len(topic.records()) == 13
    topic.load(data, *options, name="moved.csv")
    assert len(topic.records()) > 13


def test_the_name_of_an_earlier_load_is_refused(topic):
    with pytest.raises(InvalidRequest, match=r"'march\.csv' is already loaded"):
        topic.erase(*WEEK, "--once", "march.csv")
    assert len(topic.records()) == 20


def test_a_load_that_commits_during_the_question_is_not_erased(topic, monkeypatch):
    monkeypatch.setattr(erasing, "confirm", lambda *_, **__: topic.load(RIGHT, *READING, name="week.csv"))
    with pytest.raises(InvalidRequest, match="already loaded"):
        topic.erase(*WEEK, "--once", "week.csv")
    assert len(topic.records()) == 27


def test_a_load_whose_rows_are_erased_cannot_commit_them(admin, topic):
    with Producer(admin.address, transactional_id=f"once:{topic.name}:week.csv") as producer:
        transaction = contextlib.ExitStack()
        transaction.enter_context(producer.transaction()).send(topic.name, b"{}", "inv3").result(PATIENCE)
        topic.erase(*WEEK, "--once", "week.csv")
        with pytest.raises(ProducerFenced):
            transaction.close()


@pytest.mark.parametrize("step", ["confirm", "_take_ends", "_has_loaded", "commit"])
def test_another_run_overtakes_a_correction(topic, monkeypatch, step):
    module = erasing if step == "confirm" else erase_operations
    original = getattr(module, step)

    def overtaken(*arguments, **options):
        monkeypatch.setattr(module, step, original)
        correct(topic)
        return original(*arguments, **options)

    monkeypatch.setattr(module, step, overtaken)
    correct(topic)
    assert readings(topic) == CORRECTED


class Killed(BaseException):
    pass


@contextlib.contextmanager
def killed_before(monkeypatch, owner, method, call):
    """Ends a command before a call of a method, without any clean-up that could reach the cluster."""
    original, calls, kills = getattr(owner, method), itertools.count(), []

    def die_or_call(*arguments, **options):
        if next(calls) >= call:
            kills.append(call)
            raise Killed
        return original(*arguments, **options)

    with monkeypatch.context() as patch, contextlib.suppress(Killed):
        patch.setattr(owner, method, die_or_call)
        yield kills


@pytest.mark.parametrize("cleanup", ["delete", "compact"])
def test_an_erasure_is_killed_before_each_of_its_requests(admin, monkeypatch, cleanup):
    selection = WEEK if cleanup == "delete" else WEEK[:2]
    for call in itertools.count():
        topic = filled(admin, cleanup=cleanup)
        with killed_before(monkeypatch, BaseAdmin, "_submit", call) as kills:
            topic.erase(*selection, "--once", "week.csv")
        topic.erase(*selection, "--once", "week.csv")
        left, ends = [record for record in topic.records() if record.key == b"inv3"], admin.offsets(topic.name)
        topic.load(RIGHT, *READING, name="week.csv")
        topic.erase(*selection, "--once", "week.csv")
        if cleanup == "delete":
            assert readings(topic) == CORRECTED
        else:
            assert [record.value for record in left] == [None]
            # The erasure's compaction may already have left only the last of the seven rows, so its offset counts them.
            *_, last = (record for record in topic.records() if record.key == b"inv3")
            assert (last.offset - ends[last.partition], json.loads(last.value)["kwh"]) == (6, 1)
        admin.delete_topic(topic.name)
        if not kills:
            break
    assert call > 10


def test_a_load_is_killed_before_each_of_its_commits(admin, monkeypatch):
    for call in itertools.count():
        topic = filled(admin)
        topic.erase(*WEEK, "--once", "week.csv")
        with killed_before(monkeypatch, file_once.OnceSender, "_commit", call) as kills, monkeypatch.context() as patch:
            patch.setattr(file_loading, "READ_SIZE", 50)
            patch.setattr(file_once, "COMMIT_INTERVAL_S", 0)
            topic.load(RIGHT, *READING, name="week.csv")
        correct(topic)
        assert readings(topic) == CORRECTED
        if not kills:
            break
    assert call > 1


# After a restore ---


def restore_again(topic, folder):
    topic.admin.delete_topic(topic.name)
    restore(topic.admin.address, folder, [topic.name])


@pytest.mark.parametrize("has_cut", [True, False])
@pytest.mark.parametrize(("steps_before", "steps_during"), [(0, 0), (0, 1), (0, 2), (1, 2), (2, 0)])
def test_a_correction_runs_again_after_a_restore(topic, tmp_path, monkeypatch, has_cut, steps_before, steps_during):
    """The steps during the backup come after it has read the groups, and before it reads the records."""
    if not has_cut:
        monkeypatch.setattr(TransactionWatch, "advice", lambda _: "back up with an administrator's key")
    steps = [partial(topic.erase, *WEEK, "--once", "week.csv"), partial(topic.load, RIGHT, *READING, name="week.csv")]
    for step in steps[:steps_before]:
        step()

    def copy_later(jobs, _stop):
        for job in (*steps[:steps_during], *jobs):
            job()

    monkeypatch.setattr(backup_job, "run_parallel", copy_later)
    assert not backup(topic.admin.address, tmp_path / "saved", [topic.name]).problems
    correct(topic)
    restore_again(topic, tmp_path / "saved")
    for _ in range(2):
        correct(topic)
        assert readings(topic) == CORRECTED


@pytest.fixture
def without_checkpoint(topic, tmp_path, monkeypatch):
    """A restored topic that has the rows of week.csv, but not their checkpoint."""
    monkeypatch.setattr(TransactionWatch, "advice", lambda _: "back up with an administrator's key")

    def copy_later(jobs, _stop):
        topic.load(table(["inv5"], range(1, 6), 1), *READING, name="week.csv")
        send(topic, "inv5", b'{"kwh": 0}', timestamp=MARCH + 20 * DAY)
        for job in jobs:
            job()

    monkeypatch.setattr(backup_job, "run_parallel", copy_later)
    assert not backup(topic.admin.address, tmp_path / "saved", [topic.name]).problems
    restore_again(topic, tmp_path / "saved")
    return topic


def test_restored_labels_count_as_a_load(without_checkpoint):
    with pytest.raises(InvalidRequest, match="already loaded"):
        without_checkpoint.erase(*WEEK, "--once", "week.csv")


@pytest.mark.parametrize("day", [0, 2, 4])
def test_a_load_does_not_count_labels_of_which_some_are_erased(admin, without_checkpoint, day):
    topic = without_checkpoint
    admin.erase_records(topic.name, keys=["inv5"], since=MARCH + day * DAY, until=MARCH + day * DAY + 1)
    before = readings(topic)
    assert "not known which rows are loaded" in topic.load(
        table(["inv5"], range(1, 6), 1), *READING, name="week.csv", status=1
    )
    assert readings(topic) == before


def test_erased_records_of_other_writers_do_not_stop_a_restored_load(admin, without_checkpoint):
    topic = without_checkpoint
    admin.erase_records(topic.name, since=MARCH + 6 * DAY)
    topic.load(table(["inv5"], range(1, 7), 1), *READING, name="week.csv")
    assert [day for key, day, _ in readings(topic) if key == "inv5"] == list(range(1, 7))


# From Python ---


@pytest.mark.parametrize(
    "arguments",
    [
        {}, {"keys": []}, {"keys": [], "since": MARCH}, {"keys": "inv3"}, {"keys": [3]}, {"keys": [None]},
        {"since": "2026-03-01"}, {"since": MARCH, "until": MARCH}, {"since": MARCH, "once": ""},
        {"since": datetime.timedelta(days=1), "once": "a"},
    ],
    ids=str,
)  # fmt: skip
def test_a_call_that_might_erase_too_much_is_refused(admin, arguments):
    name = Topic(admin).name
    with pytest.raises(InvalidRequest):
        admin.erase_records(name, **arguments)
    assert not find_topic(admin, name).erasures


def test_the_async_client_erases(admin, topic):
    async def erase():
        async with AsyncAdmin(admin.address, PATIENCE) as client:
            since = datetime.datetime(2026, 3, 2, tzinfo=datetime.UTC)
            await client.erase_records(topic.name, keys=iter(["inv3"]), since=since, until=MARCH + 8 * DAY)

    asyncio.run(erase())
    assert readings(topic) == [one for one in CORRECTED if one[2] == 1000]


@pytest.mark.keyless("it makes its own key")
def test_a_user_who_may_not_manage_writes_no_tombstone(tmp_path):
    key = tmp_path / "cluster.key"
    cluster_key(key).write()
    with running_node(tmp_path / "node", key=key) as node, Admin(node.servers, PATIENCE, key=key) as admin:
        admin.create_topic("prices", cleanup="compact")
        with Producer(node.servers, key=key) as producer:
            producer.send("prices", b"1", "a")
        admin.add_user("ada", tmp_path / "ada.key", read=["prices"], write=["prices"])
        with Admin(node.servers, PATIENCE, key=tmp_path / "ada.key") as ada:
            with pytest.raises(Forbidden, match="manage"):
                ada.erase_records("prices", keys=["a"])
            assert admin.offsets("prices") == {0: 1}
            admin.allow("ada", manage=["prices"])
            ada.erase_records("prices", keys=["a"])
        assert admin.offsets("prices") == {0: 2}


@pytest.mark.keyless("it makes its own key")
def test_a_user_who_may_not_write_tombstones_erases_no_failed_record(tmp_path):
    key, names = tmp_path / "cluster.key", ["prices", "_mqtt.refused.prices"]
    cluster_key(key).write()
    with running_node(tmp_path / "node", key=key) as node, Admin(node.servers, PATIENCE, key=key) as admin:
        admin.create_topic(names[0], cleanup="compact")
        admin.create_topic(names[1])
        with Producer(node.servers, key=key) as producer:
            for name in names:
                producer.send(name, b"1", "a")
        admin.add_user("ada", tmp_path / "ada.key", read=names, manage=names)
        with Admin(node.servers, PATIENCE, key=tmp_path / "ada.key") as ada, pytest.raises(Forbidden, match="write"):
            ada.erase_records("prices", keys=["a"])
        with Consumer(node.servers, *names, start="earliest", until_end=True, key=key) as consumer:
            assert sorted(record.topic for record in consumer) == sorted(names)
