"""`produce --once`, and the options for every record, against a real node, with the command in this process."""

import itertools
import json
import os
import random
import re
import subprocess
import sys
from functools import partial

import pytest
from click.testing import CliRunner
from docs.pages import DOCS
from support.loading import Topic
from support.patience import PATIENCE

from zbroker import Admin, Producer, ProducerFenced, UnknownPartition
from zbroker.backup import backup, backup_job, restore
from zbroker.backup.transaction_watch import TransactionWatch
from zbroker.cli.commands import group as group_commands
from zbroker.cli.commands import produce as command
from zbroker.cli.loading import file_checkpoints, file_loading, file_once, load_transactions
from zbroker.cli.loading.file_checkpoints import LABEL, Checkpoint, Checkpoints
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.producer.transaction import Transaction
from zbroker.core.metadata.health.limit_checks import loads_filling
from zbroker.core.metadata.health.node_checks import NodeFacts
from zbroker.formats import csv_input
from zbroker.formats.growing import TEXT_ENDS, whole_lines
from zbroker.shared.security.rights import forbidden
from zbroker.testing.nodes import running_node, wait_for

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def admin(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("node")) as node, Admin(node.servers, PATIENCE) as client:
        client.address = node.servers
        yield client


@pytest.fixture(autouse=True)
def _keep_the_log(monkeypatch):
    monkeypatch.setattr(command, "log_to_stderr", lambda: None)
    monkeypatch.setattr(command, "stop_client_log", lambda: None)


@pytest.fixture
def topic(admin):
    return Topic(admin)


def test_the_note_on_the_encoding_is_not_repeated(topic):
    data = "T [°C]\n1,5\n".encode("cp1252")
    assert "Windows-1252" in topic.load(data, "--csv")
    assert "Windows-1252" not in topic.load(data + b"2,5\n", "--csv")


@pytest.mark.parametrize("end", ["\n", ""])
def test_a_file_keeps_the_encoding_of_its_loaded_part(topic, end):
    """0.28 took this line for Windows-1252 by itself, and stored the same checkpoint. chardet takes it for UTF-8."""
    topic.load(f"word\nFuß…{end}".encode("cp1252"), "--csv", "--encoding", "cp1252", "--finished")
    topic.load("word\nFuß…\nGröße\n".encode("cp1252"), "--csv")
    topic.load("word\nFuß…\nGröße\nété\n".encode(), "--csv")  # saved again as UTF-8
    assert topic.values() == [{"word": word} for word in ("Fuß…", "Größe", "été")]


@pytest.mark.parametrize("encoding", ["utf-8", "cp1252"])
def test_a_loaded_part_in_ascii_leaves_the_encoding_open(topic, encoding):
    topic.load("word\nplain\n", "--csv")
    topic.load("word\nplain\nété\n".encode(encoding), "--csv")
    assert topic.values() == [{"word": "plain"}, {"word": "été"}]


def test_a_row_in_another_encoding_does_not_change_that_of_the_loaded_rows(topic):
    data = "word\nété\n".encode()
    topic.load(data, "--csv")
    assert "line 3: found the byte 0xf6" in topic.load(data + "öl\n".encode("cp1252"), "--csv", status=1)


def test_a_template_gives_new_rows_their_keys(admin):
    topic = Topic(admin, partitions=3)
    for text in ("n,kw\n1,5\n2,6\n", "n,kw\n1,5\n2,6\n3.0,7\n"):
        topic.load(text, "--csv", "--key-template", "farm/{n}")
    assert sorted(record.key for record in topic.records()) == [b"farm/1", b"farm/2", b"farm/3"]


TABLE = 'n;note\n1,5;ö\n2,5;"two\nlines"\n3,5;€\n'
OBJECTS = [{"n": 1.5, "note": "ö"}, {"n": 2.5, "note": "two\nlines"}, {"n": 3.5, "note": "€"}]
LINES = "".join(json.dumps(each, ensure_ascii=False) + "\n" for each in OBJECTS)
INPUTS = {
    "csv": (TABLE.encode(), ["--csv"]),
    "csv-utf-16": (TABLE.replace("\n", "\r\n").encode("utf-16"), ["--csv"]),
    "jsonl": (LINES.encode(), ["--jsonl"]),
    "list": (json.dumps(OBJECTS, indent=1).encode() + b"\n", ["--jsonl"]),
    "json": ("".join(json.dumps({"value": each}, indent=1) + "\n" for each in OBJECTS).encode(), ["--json"]),
    "bytes": (LINES.encode(), []),
    "text": (LINES.replace("\n", "\r\n\r\n").encode("utf-8-sig"), ["--text"]),
    "null": (LINES.replace("\n", "\0").encode(), ["--null"]),
}


@pytest.mark.parametrize("form", INPUTS)
@pytest.mark.parametrize("cuts", [4, pytest.param(None, marks=pytest.mark.long)])
def test_an_input_that_grows_by_any_bytes_is_stored_once(admin, form, cuts):
    data, options = INPUTS[form]
    topic = Topic(admin, partitions=3)
    for size in sorted(random.Random(form).sample(range(len(data)), cuts or len(data))):
        topic.load(data[:size], *options)
    assert topic.load(data, *options) == ""
    assert topic.load(data, *options) == ""
    assert topic.values() == OBJECTS


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16", "utf-16-be", "utf-32"])
def test_lines_are_cut_only_at_whole_line_ends(encoding):
    data = "ab\u0a41\u4100\r\nb\u010a\nrest\u0a41\u4100".encode(encoding)
    for size in (1, 3, 100):
        chunks = [data[at : at + size] for at in range(0, len(data), size)]
        found = b"".join(whole_lines(chunks, TEXT_ENDS, None, lambda: False))
        assert found.decode(encoding) == "ab\u0a41\u4100\r\nb\u010a\n"


@pytest.mark.parametrize(("options", "head"), [(["--csv"], "n\n"), ([], "")])
def test_a_last_line_waits_until_it_ends_or_the_input_is_finished(topic, options, head):
    assert "add --finished" in topic.load(head + "1\n2", *options)
    assert len(topic.values()) == 1
    topic.load(head + "1\n25", *options, "--finished")
    assert topic.load(head + "1\n25", *options) == ""
    assert "has changed" in topic.load(head + "1\n257\n", *options, status=1)
    topic.load(head + "1\n25\n3\n", *options)
    assert topic.values() == [{"n": n} if head else n for n in (1, 25, 3)]


def test_a_row_with_an_open_quote_waits(topic):
    assert "the row in line 3 has no end" in topic.load('n,note\n1,a\n2,"b\n', "--csv")
    assert topic.values() == [{"n": 1, "note": "a"}]


def test_new_rows_get_the_types_of_the_first_load(topic):
    text = "id,celsius,late\nA,1,\n"
    topic.load(text, "--csv")
    text += "7,2,5\n8,3,6\n"
    topic.load(text, "--csv")
    text += "9,007,7\n"
    assert "line 5: 'celsius' has '007' among numbers" in topic.load(text, "--csv", status=1)
    topic.load(text, "--csv", "--text-field", "celsius")
    rows = [tuple(value.values()) for value in topic.values()]
    assert rows == [("A", 1, None), ("7", 2, 5), ("8", 3, 6), ("9", "007", 7)]


def test_a_changed_input_is_refused_and_each_way_on_works(topic):
    topic.load("n\n1\n2\n", "--csv")
    assert topic.load("\ufeffn\r\n1\r\n2\r\n", "--csv") == ""  # only saved in another way
    assert "shorter" in topic.load("n\n1\n", "--csv", status=1)
    assert "has an option changed" in topic.load("n\n1\n2\n3\n", "--csv", "--skip-rows", "1", status=1)
    said = topic.load("n\n9\n2\n3\n", "--csv", status=1)
    assert "--accept-changes" in said
    assert "a new name" in said
    topic.load("n\n9\n2\n3\n", "--csv", "--accept-changes")
    topic.load("n\n9\n2\n3\n4\n", "--csv")
    topic.load("n\n5\n", "--csv", name="next")
    assert topic.values() == [{"n": n} for n in (1, 2, 3, 4, 5)]


def test_a_skipped_row_is_reported_only_once(topic):
    text = "id,n\n1,1\n2,2\n3,ERR\n4,3\n"
    assert "3 records stored, 1 skipped" in topic.load(text, "--csv", "--on-error", "skip", status=1)
    assert topic.load(text + "5,4\n", "--csv") == ""
    assert [value["n"] for value in topic.values()] == [1, 2, 3, 4]


TOTALS = "oven,kwh\na,1.5\nb,2.5\n----,----\nTotal,4.0\n"


def test_a_ruler_is_reported_once_and_counts_as_a_row(topic):
    assert "line 4: found a ruler" in topic.load(TOTALS, "--csv", status=1)
    assert "3 records stored, 1 skipped" in topic.load(TOTALS, "--csv", "--on-error", "skip", status=1)
    assert topic.load(TOTALS + "c,3.5\n", "--csv") == ""
    assert "line 7: found a ruler" in topic.load(TOTALS + "c,3.5\n----,----\n", "--csv", status=1)
    assert [value["oven"] for value in topic.values()] == ["a", "b", "Total", "c"]


@pytest.mark.parametrize("is_reset", [False, True])
def test_a_file_whose_ruler_was_stored_as_data_keeps_its_count(admin, topic, monkeypatch, is_reset):
    with monkeypatch.context() as patch:
        patch.setattr(csv_input, "find_rulers", lambda *_: ())  # as in 0.9.5
        topic.load(TOTALS, "--csv")
    if is_reset:  # only the records' labels are left
        admin.reset_group(f"once:{topic.name}:logger", "earliest")
    assert topic.load(TOTALS + "c,3.5\n", "--csv", *(["--on-error", "skip"] if is_reset else [])) == ""
    assert [value["oven"] for value in topic.values()] == ["a", "b", "----", "Total", "c"]


def test_loaded_rows_decide_the_order_of_new_dates(topic):
    options = ("--csv", "--time-field", "day", "--time-zone", "UTC")
    topic.load("day,n\n31/01/2026,1\n", *options)
    topic.load("day,n\n31/01/2026,1\n01/02/2026,2\n", *options)
    first, second = topic.records()
    assert second.timestamp - first.timestamp == 86_400_000


def test_a_row_that_the_schema_refuses_is_named_and_can_be_skipped(admin, topic):
    admin.set_schema(topic.name, {"properties": {"n": {"type": "integer", "maximum": 5}}})
    said = topic.load("n\n1\n9\n2\n", "--csv", status=1)
    assert "line 3: " in said
    assert "(0 records stored)" in said
    assert "line 3 skipped" in topic.load("n\n1\n9\n2\n", "--csv", "--on-error", "skip", status=1)
    assert topic.values() == [{"n": 1}, {"n": 2}]


def test_another_path_of_a_loaded_file_is_refused(admin, topic):
    topic.load("1\n", name="logs/a.csv")
    for name in ("./logs/a.csv", "/home/lab/logs/a.csv", "a.csv", "logs\\a.csv"):
        assert "use --once logs/a.csv" in topic.load("1\n", name=name, status=1)
    topic.load("2\n", name="older/a.csv")
    assert topic.values() == [1, 2]
    admin.delete_topic(topic.name)
    admin.create_topic(topic.name)
    topic.load("3\n", name="a.csv")


@pytest.mark.parametrize("has_group", [True, False])
def test_another_path_of_a_loaded_file_is_refused_after_a_restore(admin, topic, tmp_path, monkeypatch, has_group):
    topic.load("1\n", name="./a.csv")
    if not has_group:
        monkeypatch.setattr(backup_job, "_add_offsets", lambda *_: None)
        monkeypatch.setattr(backup_job, "note_counted", lambda *_: None)
    backup(admin.address, tmp_path, [topic.name])
    admin.delete_topic(topic.name)
    restore(admin.address, tmp_path, [topic.name])
    assert "use --once ./a.csv" in topic.load("1\n", name="/data/a.csv", status=1)
    topic.load("1\n2\n", name="./a.csv")
    topic.load("3\n", name="b.csv")
    assert topic.values() == [1, 2, 3]


def advised_commands(topic):
    (problem,) = loads_filling(NodeFacts(node="node1", crowding_loads={topic: 0.81}))
    return f"{problem.command}\n{re.findall('`(tr .*?)`', problem.sentence)[0]}\n"


def test_the_finding_and_the_manual_delete_only_the_names_of_files_that_are_gone(admin, tmp_path):
    assert advised_commands("meter") in (DOCS / "reference/files.md").read_text()
    kept = ["once:lab.a:it's here.csv", "once:lab-a:gone.csv"]
    for name in "lab.a", "lab-a":
        admin.create_topic(name)
    for group in *kept, "once:lab.a:gone.csv", "once:lab.a:-old\\n 'a' $b:c.csv":
        admin.reset_group(group, "earliest", [group.split(":")[1]])
    (tmp_path / "it's here.csv").touch()
    path = f"{os.path.dirname(sys.executable)}{os.pathsep}{os.environ['PATH']}"
    env = os.environ | {"PATH": path, "ZBROKER_SERVERS": admin.address}
    subprocess.run(["sh", "-ec", advised_commands("lab.a")], cwd=tmp_path, env=env, check=True, timeout=PATIENCE)
    assert {group.name for group in admin.groups() if group.name.startswith("once:lab")} == set(kept)


def test_an_unknown_name_does_not_keep_the_others_from_being_deleted(admin, topic, monkeypatch):
    monkeypatch.setattr(group_commands, "DELETED_TOGETHER", 2)
    names = [f"once:{topic.name}:{number}" for number in range(3)]
    for name in names[1:]:
        admin.reset_group(name, "earliest", [topic.name])
    done = CliRunner().invoke(group_commands.group, ["delete", *names, "--servers", admin.address])
    assert (done.exit_code, "deleted 2 of 3 groups" in done.output) == (1, True)
    assert not {group.name for group in admin.groups()} & set(names)


def test_a_recreated_topic_starts_afresh(admin, topic):
    topic.load("1\n2\n")
    admin.delete_topic(topic.name)
    admin.create_topic(topic.name)
    topic.load("3\n")
    assert topic.values() == [3]


def rows(count):
    return "room,n\n" + "".join(f"{'' if n % 7 == 0 else f'r{n % 5}'},{n}\n" for n in range(count))


@pytest.mark.parametrize("before", [0, 10])
def test_a_restored_topic_continues_after_its_last_row(admin, tmp_path, monkeypatch, before):
    """A backup without a cut saves each partition at another row of the loads, and later than the checkpoint."""
    monkeypatch.setattr(TransactionWatch, "advice", lambda _: "back up with an administrator's key")
    topic = Topic(admin, partitions=3)
    options = "--csv", "--key-field", "room"
    topic.load(rows(before), *options)
    counts = iter([20, 21, 40])

    def load_before_each(jobs, _stop):
        for job in jobs:
            count = next(counts)
            topic.load(rows(count), *options)
            topic.load(f"room,n\nr1,{-count}\n", *options, name=f"other{count}")
            job()

    monkeypatch.setattr(backup_job, "run_parallel", load_before_each)
    assert not backup(admin.address, tmp_path / "saved", [topic.name]).problems
    topic.load(rows(50), *options)
    admin.delete_topic(topic.name)
    restore(admin.address, tmp_path / "saved", [topic.name])
    assert 20 < sum(value["n"] >= 0 for value in topic.values()) < 40
    assert "more rows of 'logger' are loaded" in topic.load(rows(15), *options, status=1)
    topic.load(rows(60), *options)
    topic.load(rows(61), *options)
    values = [value for value in topic.values() if value["n"] >= 0]
    assert sorted(value["n"] for value in values) == list(range(61))
    for room in {value["room"] for value in values}:
        numbers = [value["n"] for value in values if value["room"] == room]
        assert numbers == sorted(numbers)


def test_a_run_does_not_wait_for_the_open_transaction_of_a_killed_run(admin, topic):
    with BatchClient(admin.address, PATIENCE) as client:
        checkpoints = Checkpoints(client, topic.name, "logger")

        def load_within_an_open_transaction(producer):
            with producer.transaction() as transaction:
                transaction.send(topic.name, b"9").result(PATIENCE)
                transaction._commit_offsets_with(partial(checkpoints.commit, Checkpoint(rows=1, last_line=1)))
                topic.load("1\n2\n")

        killed = Producer(admin.address, transactional_id=checkpoints.group, transaction_timeout=600)
        with killed, pytest.raises(ProducerFenced):
            load_within_an_open_transaction(killed)
    assert topic.values() == [1, 2]


def transaction_of(admin, topic):
    return admin.describe_transaction(f"once:{topic.name}:logger")


def stall_before(monkeypatch, owner, method, stall, calls=(1,)):
    original, counter = getattr(owner, method), itertools.count()

    def stalled(*arguments, **options):
        if next(counter) in calls:
            stall()
        return original(*arguments, **options)

    monkeypatch.setattr(owner, method, stalled)


def time_out(admin, topic):
    """Waits until the cluster has aborted the load's transaction, and returns its timeout."""

    def timeout_if_aborted():
        found = transaction_of(admin, topic)
        return (found.state, found.last_outcome) == ("idle", "aborted") and found.timeout

    return wait_for(timeout_if_aborted, PATIENCE, "the timeout")


def test_a_killed_load_would_hold_readers_back_for_five_seconds(admin, topic, monkeypatch):
    found = []
    stall_before(monkeypatch, Checkpoints, "commit", lambda: found.append(transaction_of(admin, topic)), [0])
    topic.load("1\n")
    assert [one.timeout for one in found] == [5]


@pytest.mark.parametrize(
    ("owner", "method", "calls"),
    [
        (file_once.OnceSender, "send_many", [2]),
        (file_once.OnceSender, "_commit", [0]),
        (Checkpoints, "commit", [0, 1]),
        (Transaction, "__exit__", [0]),
    ],
    ids=["rows", "flush", "checkpoint twice", "end"],
)
def test_a_load_that_is_slower_than_its_timeout_stores_each_row_once(admin, monkeypatch, owner, method, calls):
    topic = Topic(admin, partitions=3)
    monkeypatch.setattr(load_transactions, "FIRST_TIMEOUT_S", 0.5)
    monkeypatch.setattr(file_loading, "READ_SIZE", 50)
    monkeypatch.setattr(file_once, "COMMIT_INTERVAL_S", PATIENCE)
    timeouts = []
    stall_before(monkeypatch, owner, method, lambda: timeouts.append(time_out(admin, topic)), calls)
    options = "--csv", "--key-field", "room", "--on-error", "skip"
    assert "40 records stored, 1 skipped" in topic.load(rows(40) + "1,2,3\n", *options, status=1)
    assert len(set(timeouts)) == len(calls)
    assert sorted(value["n"] for value in topic.values()) == list(range(40))


def test_a_load_that_has_timed_out_does_not_take_over_from_a_newer_one(admin, topic, monkeypatch):
    def overtake():
        time_out(admin, topic)
        topic.load("1\n2\n")

    monkeypatch.setattr(load_transactions, "FIRST_TIMEOUT_S", 0.5)
    stall_before(monkeypatch, file_once.OnceSender, "_commit", overtake, [0])
    assert "a newer command has taken over" in topic.load("1\n2\n", status=1)
    assert topic.values() == [1, 2]


READING = "time,device\n2026-03-02 12:00,inv03\n"
AS_LOADED = "--csv --key-field device --time-field time --time-zone UTC"


@pytest.mark.parametrize(
    "options",
    [
        AS_LOADED.replace("--key-field device", "--key-template farm/{device}"),
        AS_LOADED.replace("--key-field device", "--record-key inv04"),
        AS_LOADED.replace("--key-field device", ""),
        AS_LOADED.replace("UTC", "Europe/Berlin"),
        "--csv --key-field device",
    ],
)
def test_other_keys_or_times_for_loaded_rows_are_refused(topic, options):
    topic.load(READING, *AS_LOADED.split())
    topic.load(READING, *AS_LOADED.replace("--key-field device", "--record-key inv03").split())
    assert "was loaded with other keys or times" in topic.load(READING, *options.split(), status=1)
    topic.load(READING, *options.split(), "--accept-changes")
    topic.load(READING + "2026-03-03 12:00,inv03\n", *options.split())
    assert len(topic.records()) == 2


def test_another_key_is_refused_for_rows_that_are_sent_one_by_one(topic):
    topic.load('{"key": "a", "value": 1}\n', "--json")
    assert "now has the key 'b'" in topic.load('{"key": "a", "value": 1}\n', "--json", "--record-key", "b", status=1)


def test_a_checkpoint_of_an_older_release_takes_any_keys(topic, monkeypatch):
    def as_released(metadata):
        return decode(json.dumps({name: one for name, one in json.loads(metadata).items() if "sent_" not in name}))

    decode = file_checkpoints._decode
    topic.load("1\n", "--record-key", "a")
    with monkeypatch.context() as patch:
        patch.setattr(file_checkpoints, "_decode", as_released)
        topic.load("1\n", "--record-key", "b")
    topic.load("1\n2\n", "--record-key", "a")
    assert keys_of(topic) == [b"a", b"a"]


def test_a_reset_of_the_group_repeats_no_row(admin, topic):
    topic.load("1\n2\n")
    topic.load("1\n2\n3\n4\n")
    admin.reset_group(f"once:{topic.name}:logger", "earliest")
    topic.load("1\n2\n3\n4\n5\n")
    assert topic.values() == [1, 2, 3, 4, 5]


def test_many_rows_without_keys_keep_their_order_in_one_partition(admin):
    topic = Topic(admin, partitions=4)
    topic.load("".join(f"{n}\n" for n in range(200_000)))
    records = topic.records()
    assert [int(record.value) for record in records] == list(range(200_000))
    assert len({record.partition for record in records}) == 1


@pytest.mark.parametrize("name", [None, "logger"])
@pytest.mark.parametrize("form", ["csv", "json", "bytes"])
def test_record_key_is_the_key_of_all_records(topic, form, name):
    data, options = INPUTS[form]
    topic.load(data, *options, "--record-key", "Süd 1", name=name)
    assert [record.key for record in topic.records()] == ["Süd 1".encode()] * 3


@pytest.mark.parametrize("way", ["direct", "once", "outbox"])
def test_headers_and_a_partition_apply_in_every_format(admin, tmp_path, way):
    topic = Topic(admin, partitions=4)
    keyed = [(b"a:1\nb:2\nc:3\n", ["--key-separator", ":"]), (b"k,n\na,1\n,2\nc,3\n", ["--csv", "--key-field", "k"])]
    inputs = [*INPUTS.values(), *keyed]
    outbox = ["--outbox", str(tmp_path / "o.db")] if way == "outbox" else []
    given = ["--partition=0", "--record-header=ü=°C", "--record-header=a=b=c", "--record-header=a=", *outbox]
    for number, (data, options) in enumerate(inputs):
        topic.load(data, *options, *given, name=f"input{number}" if way == "once" else None)
    topic.load("", *outbox, name=None)  # uploads the rest
    found = [(one.partition, [pair for pair in one.headers if pair[0] != LABEL]) for one in topic.records()]
    assert found == [(0, [("ü", "°C".encode()), ("a", b"b=c"), ("a", b"")])] * 3 * len(inputs)


def test_options_replace_only_what_they_name_in_a_json_record(admin):
    topic = Topic(admin, partitions=2)
    line = json.dumps({"value": "v", "partition": 7, "headers": {"unit": "F", "zbroker-not-before": "5"}})
    options = "--json", "--partition", "1", "--record-header", "unit=C"
    topic.load(line, *options, name=None)
    topic.load(line, *options, "--delay", "1s", name=None)
    assert [(record.partition, *record.headers) for record in topic.records()] == [
        (1, ("zbroker-not-before", b"5"), ("unit", b"C")),
        (1, ("unit", b"C"), ("zbroker-delay", b"1000")),
    ]


def test_a_missing_partition_is_refused_before_any_input(topic):
    with pytest.raises(UnknownPartition, match="has partition 0 only, and no partition 1"):
        topic.load("", "--partition", "1", "--on-error", "skip")


@pytest.mark.parametrize("name", [None, "logger"])
def test_a_record_that_its_header_makes_too_large_is_skipped_alone(admin, name):
    topic = Topic(admin, max_batch="64KiB")
    options = "--record-header", f"h={'x' * 40_000}", "--on-error", "skip"
    assert "record 2 skipped" in topic.load(f"1\n{'2' * 40_000}\n3\n", *options, name=name, status=1)
    assert topic.values() == [1, 3]


def test_another_partition_repeats_no_row_when_only_labels_are_left(admin):
    topic = Topic(admin, partitions=2)
    topic.load("1\n2\n", "--partition", "1")
    admin.reset_group(f"once:{topic.name}:logger", "earliest")
    assert "partition 1 has rows of 'logger'" in topic.load("1\n2\n3\n", "--partition", "0", status=1)
    topic.load("1\n2\n3\n", "--partition", "1")
    topic.load("1\n2\n3\n4\n", "--partition", "0")  # with a checkpoint, the partition may change
    assert sorted((int(one.value), one.partition) for one in topic.records()) == [(1, 1), (2, 1), (3, 1), (4, 0)]


@pytest.mark.parametrize(
    ("options", "said"),
    [
        (["--key", "room1"], "use --record-key"),
        (["--csv", "--record-key", "a", "--key-field", "b"], "cannot be used together"),
        (["--record-key", ""], "expected a key"),
        (["--record-header", "unit:C"], "expected NAME=VALUE"),
        (["--record-header", "=C"], "expected NAME=VALUE"),
        (["--record-header", "\udcff=C"], "expected NAME=VALUE"),
        (["--record-header", f"{LABEL}=a:1"], "use --once"),
        (["--record-header", "zbroker-delay=10s"], "use --delay"),
        (["--partition", "-1"], "expected a whole number"),
        (["--finished"], "--finished needs --once"),
        (["--once", "--csv"], "expected a name"),
        (["--once", "a", "--acks", "none"], "cannot be used together"),
    ],
)
def test_options_that_cannot_work_are_refused(options, said):
    done = CliRunner().invoke(command.produce, ["rooms", *options], input="")
    assert done.exit_code == 2
    assert said in done.output


def keys_of(topic):
    return [record.key for record in topic.records()]


@pytest.mark.parametrize("name", ["logger", None])
def test_a_whole_number_is_the_same_key_in_each_load(topic, name):
    for data in ("k,v\n1,a\n", "k,v\n1,a\n1.0,b\n", "k,v\n1,a\n1.0,b\n1.00,c\n"):
        assert topic.load(data, "--csv", "--key-field", "k", name=name) == ""
    assert set(keys_of(topic)) == {b"1"}


@pytest.mark.parametrize("place", [0, 1700, 3500])
def test_a_topic_with_keys_spelt_as_floats_keeps_that_spelling(topic, place):
    keys = ["7.0" if at == place else "0.5" for at in range(3501)]
    with Producer(topic.admin.address) as producer:
        producer.send_many(topic.name, keys, keys)
    assert topic.load('{"k": 1}\n', "--jsonl", "--key-field", "k", name=None) == ""
    assert topic.load('{"k": 1.0}\n', "--jsonl", "--key-field", "k", name=None).count("has the key '7.0'") == 1
    assert keys_of(topic)[-2:] == [b"1", b"1.0"]


def test_an_import_that_an_older_release_began_keeps_its_spelling(topic, monkeypatch):
    def as_released(metadata):
        fields = json.loads(metadata)
        del fields["key_spelling"]
        return decode(json.dumps(fields))

    decode = file_checkpoints._decode
    topic.load("k,v\n0.5,a\n", "--csv", "--key-field", "k")
    with monkeypatch.context() as patch:
        patch.setattr(file_checkpoints, "_decode", as_released)
        topic.load("k,v\n0.5,a\n", "--csv", "--key-field", "k")
    assert "this import began" in topic.load("k,v\n0.5,a\n1.0,b\n", "--csv", "--key-field", "k")
    assert keys_of(topic) == [b"0.5", b"1.0"]


def test_an_import_keeps_integers_whatever_others_write(topic):
    topic.load("k,v\n1.0,a\n", "--csv", "--key-field", "k")
    topic.load("x\n", "--record-key", "2.0", name=None)
    topic.load("k,v\n1.0,a\n1.0,b\n", "--csv", "--key-field", "k")
    assert keys_of(topic) == [b"1", b"2.0", b"1"]


def test_a_load_that_cannot_see_the_topics_keys_keeps_the_spelling(topic, tmp_path, monkeypatch):
    def forbid(*_, **__):
        raise forbidden("logger", "read", topic.name)

    load = partial(topic.load, "k,v\n1.0,a\n", "--csv", "--key-field", "k", name=None)
    assert "--outbox cannot see" in load("--outbox", str(tmp_path / "outbox.db"))
    monkeypatch.setattr(BatchClient, "offsets", forbid)
    assert "the right to read" in load()
    assert set(keys_of(topic)) == {b"1.0"}
