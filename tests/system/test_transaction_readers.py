"""Everything that reads, over a partition with a committed, an aborted and an open transaction."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from click.testing import CliRunner
from operations.console.visitors import Visitor
from support.history import AFTER, BEFORE, END, OPEN_AT, History, take
from support.patience import PATIENCE

from zbroker import (
    Admin,
    AsyncConsumer,
    AsyncProducer,
    Consumer,
    InvalidRequest,
    KeyValueTable,
    Producer,
    QueueWorker,
    ZBrokerError,
)
from zbroker.backup import backup, restore
from zbroker.backup.backup_folder import BackupFolder
from zbroker.cli.root import cli
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.consumer import partition_fetcher
from zbroker.streams import App
from zbroker.streams.task import input as task_input
from zbroker.testing.console import ConsoleProcess
from zbroker.testing.nodes import running_node, wait_for

pytestmark = pytest.mark.processes

EXAMPLES = Path(__file__).parents[2] / "examples"
_names = itertools.count()


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("node"), topics={"fsync": "never"}) as node:
        yield node.servers


@pytest.fixture(scope="module")
def admin(servers):
    with Admin(servers, PATIENCE) as admin:
        yield admin


@pytest.fixture
def topic(admin):
    return admin.create_topic(f"t{next(_names)}", 1, cleanup="compact").name


@pytest.fixture
def empty(servers, topic):
    with contextlib.closing(History(servers, topic)) as history:
        yield history


@pytest.fixture
def history(empty):
    return empty.write()


@pytest.fixture
def commit_once_awaited(history, caplog, monkeypatch):
    """Runs a function that must wait for the open transaction and say so. Returns its result."""
    monkeypatch.setattr(partition_fetcher, "HELD_BACK_WARNING", 0.0)
    monkeypatch.setattr(task_input, "FETCH_WAIT_MS", 100)
    words = f"waiting for the transaction that is open at offset {OPEN_AT} of {history.topic}/0"

    def run(read):
        with ThreadPoolExecutor(1) as thread:
            reading = thread.submit(read)
            try:
                wait_for(lambda: words in caplog.text or reading.done(), PATIENCE, "the warning")
                assert not reading.done(), reading.result()
            finally:
                history.commit()
            return reading.result(PATIENCE)

    return run


def stored(servers, topic, **options):
    with Consumer(servers, topic, **{"start": "earliest", "until_end": True} | options) as consumer:
        return [(record.offset, record.value) for record in consumer]


def values(records):
    return [value for _, value in records]


def committed(admin, group):
    return [one.offset for one in admin.describe_group(group).offsets]


def saved_offsets(folder, group):
    with BackupFolder(folder, create=False) as opened:
        offsets = opened.load().groups[group]
    return [one.offset for one in offsets]


def zbroker(servers, *arguments):
    result = CliRunner().invoke(cli, [*arguments, "--servers", servers])
    assert result.exit_code == 0, result.output
    return result.stdout.split()


# Consumers ---


def test_consumers_wait_at_an_open_transaction_and_latest_is_before_it(servers, topic, history):
    with Consumer(servers, topic, start="earliest") as early, Consumer(servers, topic) as late:
        assert take(early, 2) == BEFORE
        wait_for(lambda: not late.poll(0.02) and late.position(), PATIENCE)
        assert (early.position(topic), late.position(topic), early.lag()) == (OPEN_AT, OPEN_AT, {(topic, 0): 0})
        history.commit()
        assert take(early, 2) == take(late, 2) == AFTER[2:]


def test_until_end_waits_for_what_lies_behind_an_open_transaction(servers, topic, commit_once_awaited):
    assert commit_once_awaited(lambda: stored(servers, topic)) == AFTER


def test_until_a_time_waits_unless_it_is_before_the_open_transaction(servers, topic, commit_once_awaited):
    assert stored(servers, topic, until=("time", 0)) == []
    later = int(time.time() * 1000) + 60_000
    assert commit_once_awaited(lambda: stored(servers, topic, until=("time", later))) == AFTER


def test_an_uncommitted_reader_gets_everything_at_once(servers, topic, history):
    everything = sorted([*AFTER, (3, b"-1")])
    assert stored(servers, topic, isolation="uncommitted") == everything
    with Consumer(servers, topic, start="earliest", isolation="uncommitted") as consumer:
        assert take(consumer, 5) == everything
        history.send(b"5")
        assert take(consumer, 1) == [(7, b"5")]
        assert consumer.high_watermarks() == {(topic, 0): 8}
    assert zbroker(servers, "consume", topic, "--last", "3", "--until-end", "--isolation", "uncommitted") == [*"345"]
    with pytest.raises(InvalidRequest, match="isolation is committed or uncommitted, not 'read_committed'"):
        Consumer(servers, topic, isolation="read_committed")


def test_the_last_records_do_not_wait_for_an_open_transaction(servers, topic, history):
    assert zbroker(servers, "consume", topic, "--last", "2", "--max", "2") == ["1", "2"]


def test_a_commit_after_the_last_record_leaves_no_lag(servers, admin, topic, history):
    history.commit()
    with Consumer(servers, topic, group=topic, start="earliest", auto_commit=False) as consumer:
        for record in consumer:
            consumer.commit()
            if record.value == b"4":
                break
    assert (committed(admin, topic), admin.describe_group(topic).lag) == ([END], 0)


def test_a_position_behind_blanks_has_their_leader_epoch(tmp_path):
    """With the epoch of the last record, the leader would take it for a position in another history."""
    with running_node(tmp_path) as node, Admin(node.servers, PATIENCE) as admin:
        admin.create_topic("t")
        with contextlib.closing(History(node.servers, "t")) as history:
            history.send(b"1")
            node.kill()
            node.start()
            history.begin(b"-1").abort()
            assert admin.describe_topic("t").partitions[0].epoch > 0
            assert stored(node.servers, "t", group="g") == [(0, b"1")]
            assert committed(admin, "g") == [3]
            history.send(b"2")
            assert stored(node.servers, "t", group="g") == [(3, b"2")]


def test_offsets_count_with_their_transaction_and_an_abort_hands_its_input_out_again(servers, admin, topic, empty):
    source = admin.create_topic(f"{topic}-in").name
    with contextlib.closing(History(servers, source)) as inputs:
        inputs.write().commit()
    with Consumer(servers, source, group=topic, start="earliest", auto_commit=False) as consumer:
        for wanted, end, offsets in (
            (AFTER[:2], empty.abort, {}),
            (AFTER[:2], empty.commit, {(source, 0): OPEN_AT}),
            (AFTER[2:], empty.abort, {(source, 0): OPEN_AT}),
            (AFTER[2:], empty.commit, {(source, 0): END}),
        ):
            assert take(consumer, 2) == wanted
            empty.begin(*values(wanted)).transaction.commit_offsets(consumer)
            end()
            assert consumer.committed() == offsets
    assert values(stored(servers, topic)) == values(AFTER)


def test_a_consumer_has_not_ended_while_its_input_is_to_come_again(servers, topic, empty):
    empty.send(b"1")
    options = {"group": topic, "start": "earliest", "auto_commit": False}
    with Consumer(servers, topic, until_end=True, **options) as consumer, Consumer(servers, topic, **options) as other:
        assert [record.offset for record in consumer] == [0]
        empty.begin(b"2").transaction.commit_offsets(consumer)
        assert other.committed() == {}  # what is pending in the partitions of others is not waited for
        empty.abort()
        assert not consumer.ended
        assert [record.offset for record in consumer] == [0]
        assert consumer.ended


def test_a_seek_after_an_abort_passes_over_a_record(servers, admin, topic, empty):
    empty.send(b"1").send(b"2").send(b"3")

    async def run():
        async with (
            AsyncProducer(servers, transactional_id=f"{topic}-reader") as producer,
            AsyncConsumer(servers, topic, group=topic, start="earliest", auto_commit=False) as consumer,
        ):
            seen = []
            async for record in consumer:
                seen.append(record.offset)
                if len(seen) in (2, 4):
                    with contextlib.suppress(ValueError):
                        async with producer.transaction() as transaction:
                            await transaction.commit_offsets(consumer)
                            raise ValueError
                if len(seen) == 4:
                    consumer.seek(topic, 0, 2)
                if len(seen) == 5:
                    break
        return seen

    assert asyncio.run(run()) == [0, 1, 0, 1, 2]


def test_a_consumer_that_commits_by_itself_is_refused(servers, topic):
    with (
        Consumer(servers, topic, group=topic) as consumer,
        Producer(servers, transactional_id=topic) as producer,
        pytest.raises(InvalidRequest, match="pass auto_commit=False"),
        producer.transaction() as transaction,
    ):
        transaction.commit_offsets(consumer)


# Backups ---


def test_a_backup_that_gives_up_keeps_its_offsets_and_the_next_has_the_transaction(
    servers, admin, topic, empty, tmp_path, monkeypatch
):
    admin.reset_group(topic, "earliest", [topic])
    assert not backup(servers, tmp_path, [topic]).problems
    empty.write()
    admin.reset_group(topic, 1, [topic])
    with monkeypatch.context() as patch:
        patch.setattr(BatchClient, "timeout", 0.2)  # only for transactions, since nodes may be slow
        report = backup(servers, tmp_path, [topic], timeout=PATIENCE)
    assert f"the transaction that is open at offset {OPEN_AT} of {topic}/0" in report.problems[0]
    assert (report.records, saved_offsets(tmp_path, topic)) == (2, [0])

    def commit_at_first_progress(*_):
        if empty.end < END:
            empty.commit()

    report = backup(servers, tmp_path, [topic], timeout=PATIENCE, progress=commit_at_first_progress)
    assert (report.problems, report.records, saved_offsets(tmp_path, topic)) == ([], 4, [1])
    admin.delete_topic(topic)
    assert restore(servers, tmp_path, [topic], timeout=PATIENCE).records == 4
    assert (stored(servers, topic, isolation="uncommitted"), admin.offsets(topic)) == (AFTER, {0: END})


def test_a_backup_saves_no_offset_of_an_open_transaction(servers, admin, topic, empty, tmp_path):
    source = admin.create_topic(f"{topic}-in").name
    with Producer(servers) as producer:
        producer.send_many(source, [b"1", b"2"])
    with Consumer(servers, source, group=topic, start="earliest", auto_commit=False) as consumer:
        take(consumer, 1)
        consumer.commit()
        take(consumer, 1)
        empty.begin(b"2").transaction.commit_offsets(consumer)

        def save(timeout):
            with contextlib.suppress(ZBrokerError):  # a slow node may miss a short timeout
                if not backup(servers, tmp_path, [source], timeout=timeout).problems:
                    return saved_offsets(tmp_path, topic)
            return None

        assert wait_for(lambda: save(0.3), PATIENCE) == [1]
        empty.commit()
        assert save(PATIENCE) == [2]


# Queues and tables ---


def test_a_queue_has_the_committed_records_and_counts_no_trailing_blank(servers, admin, topic, history):
    def counts():
        queue = admin.describe_queue(topic)
        return queue.waiting, queue.lost

    admin.declare_queue(topic, topic)
    admin.declare_queue(f"{topic}-late", topic, start="latest")
    admin.describe_queue(f"{topic}-late")
    done = []
    with QueueWorker(servers, topic, queue=topic) as worker, ThreadPoolExecutor(1) as thread:
        running = thread.submit(worker.run, lambda job: done.append((job.offset, job.value)), until_empty=True)
        try:
            wait_for(lambda: done == BEFORE and not admin.describe_queue(topic).leased, PATIENCE)
            assert counts() == (0, 0)
        finally:
            history.commit()
        running.result(PATIENCE)
    assert done == AFTER
    history.begin(b"-2", b"-3").abort()  # while no worker asks
    assert counts() == (0, 0)
    admin.delete_records(topic, 0, OPEN_AT)
    admin.declare_queue(f"{topic}-late", topic)
    with QueueWorker(servers, topic, queue=f"{topic}-late") as worker:
        worker.run(lambda job: done.append((job.offset, job.value)), until_empty=True)
    assert done[4:] == AFTER[2:]
    admin.delete_records(topic, 0, history.end)
    assert counts() == (0, 0)


def test_a_table_waits_for_an_open_transaction_and_writes_behind_its_marker(servers, topic, history):
    def names_the_transaction():
        with pytest.raises(ZBrokerError) as raised:  # a slow node may miss so short a timeout
            impatient.get("4")
        return f"waits for the transaction that is open at offset {OPEN_AT}" in str(raised.value)

    with KeyValueTable(servers, topic, request_timeout=0.3) as impatient:
        wait_for(names_the_transaction, PATIENCE)
    with KeyValueTable(servers, topic, request_timeout=PATIENCE) as table, ThreadPoolExecutor(1) as thread:
        writing = thread.submit(table.put, "4", "new", expected=6)
        history.commit()
        assert writing.result(PATIENCE) == END
        assert table.items() == {b"1": b"1", b"2": b"2", b"3": b"3", b"4": b"new"}


# Bridges, stream apps, the console and the examples ---


def test_a_bridge_copies_committed_records_and_finds_its_place_before_blanks(servers, admin, topic, history):
    copy = f"{topic}.copy"
    command = ("bridge", f"topic:{topic}", f"topic:{copy}", "--until-end", "--group")
    history.commit()
    zbroker(servers, *command, topic)
    assert committed(admin, topic) == [END]
    with contextlib.closing(History(servers, copy)) as sink:
        sink.begin(b"-1", b"-2").abort()
    history.send(b"5")
    zbroker(servers, *command, f"{topic}-2")
    assert values(stored(servers, copy)) == [*values(AFTER), b"5"]


def test_a_stream_app_runs_until_the_end_behind_an_open_transaction(
    servers, admin, topic, commit_once_awaited, tmp_path
):
    output = admin.create_topic(f"{topic}-out").name
    app = App(topic, servers, state_dir=tmp_path, start="latest")
    app.stream(topic, bytes).to(output)
    commit_once_awaited(lambda: app.run(until_end=True))
    assert values(stored(servers, output)) == [b"3", b"4"]


def test_a_stream_app_without_an_end_names_an_open_transaction(
    servers, admin, topic, history, tmp_path, caplog, monkeypatch
):
    monkeypatch.setattr(task_input, "FETCH_WAIT_MS", 100)
    monkeypatch.setattr(task_input, "HELD_BACK_WARNING", 0.1)
    words = f"waiting for the transaction that is open at offset {OPEN_AT} of {topic}/0"
    app = App(topic, servers, state_dir=tmp_path)
    app.stream(topic, bytes).to(admin.create_topic(f"{topic}-out").name)
    with app.started():
        wait_for(lambda: words in caplog.text, PATIENCE, "the warning")
    assert caplog.text.count(words) == 1


def test_the_console_shows_committed_records(servers, topic, empty, tmp_path):
    def shown(rows):
        return [(int(row["offset"]), json.loads(row["value"]["text"])["n"]) for row in rows]

    aborted = [b'{"n": -1}'] * 5000
    empty.begin(b'{"n": 1}').commit().begin(*aborted).abort().begin(b'{"n": 2}')
    with ConsoleProcess(tmp_path, servers, "--timeout", "30") as console:
        visitor = Visitor(console).sign_in()
        assert shown(visitor.page(topic, contains="n", seek="oldest")["rows"]) == [(0, 1)]
        assert [json.loads(line)["offset"] for line in visitor.get("export", name=topic).body.splitlines()] == [0]
        with (
            visitor.records(topic, live="true") as tail,
            visitor.stream("topic", name=topic, plot="true") as plot,
        ):
            assert shown(tail.page()["rows"]) == [(0, 1)]
            assert f"newer records wait for the transaction that is open at offset 5003 of {topic}/0" in tail.text
            assert plot.next("choices")["chosen"]["field"] == "n"
            assert plot.next("plot", lambda one: one["done"])["counts"]["plotted"] == 1
            empty.commit()
            update = tail.next("tail", lambda one: one["rows"])
            assert (shown(update["rows"]), update["skipped"]) == ([(5003, 2)], "0")
            assert plot.next("plot", lambda one: one["counts"]["plotted"] > 1)["counts"]["plotted"] == 2


def example(*arguments):
    command = [sys.executable, EXAMPLES / arguments[0], *arguments[1:]]
    return subprocess.run(command, capture_output=True, text=True, check=True, timeout=PATIENCE).stdout.splitlines()


@pytest.mark.keyless("the bare client has no key")
def test_the_bare_examples_pass_over_blanks(node):
    with Admin(node.servers, PATIENCE) as admin, contextlib.closing(History(node.servers, "t")) as history:
        admin.create_topic("t")
        history.write()
        assert example("bare_member.py", node.servers, "t", "g") == ["1", "2"]
        assert committed(admin, "g") == [OPEN_AT]
        history.commit()
    offsets = [int(line.split()[0]) for line in example("bare_client.py", node.servers, "t")[1:]]
    assert offsets == [*dict(AFTER), END]
