"""The traps of the commit log: each is a way to lose a result, to double one, or to be stuck for ever."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from streams.apps import (
    commit_log,
    committed,
    counter,
    counts,
    other_worker,
    send_at,
    skip,
    step_to_append,
    thaw,
    values,
    window_counter,
    without_leader,
)

from zbroker.streams import App, AppFailed, AppSimulation, tumbling
from zbroker.streams.memory_broker import MemoryLog
from zbroker.streams.task.outbox import SLOTS

LOG = "_streams.app.number.commits"
WEEK = 7 * 86400


def truncate(log: MemoryLog, batches: int) -> None:
    """Keeps only the first batches, as an unclean election may."""
    del log.batches[batches:]
    log.end = log.batches[-1].header.next_offset
    log.producers = {batch.header.producer_id: batch.header for batch in log.batches}


def killed_before_delivery(value: Any = 1, *, arrives: bool = False, partitions: int = 1) -> AppSimulation:
    """A counter that has committed a result, and was killed while it sent the result."""
    test = counter().simulate(partitions={"out": partitions})
    test.run()
    test.send("in", value, "k", run=False)
    step_to_append(test, "out")
    request = test.host.requests.popleft()
    if arrives:
        test.broker.handle(*request)
    test.crash()
    return test


# Sizes ---


def test_a_window_too_large_for_one_commit_closes_in_slices() -> None:
    test = window_counter(tumbling("1s")).simulate()
    test.broker.alter_topic("_streams.app.out.commits", max_batch="16KiB")
    keys = [f"{number:0100}" for number in range(300)]
    for key in keys:
        send_at(test, 0, key=key, run=False)
    test.run()
    send_at(test, 5000, run=False)
    for _ in range(3):
        step_to_append(test, "out")
        test.step()
    assert 0 < test.broker.logs["out"][0].end < len(keys)
    test.crash()
    assert counts(test) == [(key, 0, 1000, 1) for key in keys]


def test_a_single_call_that_is_too_large_for_a_commit_is_an_error() -> None:
    app = App("app")
    app.stream("in").flat_map(lambda n: [b"x" * (1 << 20)] * n).to("out")
    test = app.simulate()
    for n in (4, 4, 8):
        test.send("in", n, run=False)
    with pytest.raises(AppFailed, match=r"offset 2: .* one commit takes"):
        test.run()
    assert len(values(test)) == 8


@pytest.mark.parametrize(
    ("setting", "said"), [({"max_batch": "1KiB"}, "max_batch"), ({"cleanup": "compact"}, "no key")]
)
def test_an_output_that_its_topic_would_refuse_is_not_committed(setting: dict[str, str], said: str) -> None:
    app = App("app")
    app.stream("in", bytes).to("out")
    test = app.simulate()
    test.broker.alter_topic("out", **setting)
    for _ in range(5):
        test.send("in", b"x" * 600, "k", run=False)
    with pytest.raises(AppFailed, match=f"offset 5: .*{said}"):
        test.send("in", b"x" * 2000)
    assert len(values(test)) == 5
    assert committed(test).outputs["out/0"].queue == []


def test_an_output_that_is_refused_after_its_commit_can_be_skipped() -> None:
    test = killed_before_delivery(["x" * 2000])
    test.broker.alter_topic("out", max_batch="1KiB")
    with pytest.raises(AppFailed, match="zbroker app skip app"):
        test.run()
    skip(test)
    test.send("in", 2, "k")
    assert values(test) == [[2, 2]]


# Output topics ---


@pytest.mark.parametrize("arrives", [True, False])
def test_a_leader_that_has_forgotten_the_producer_gets_no_duplicate(arrives: bool) -> None:
    test = killed_before_delivery(arrives=arrives)
    test.host.seconds += WEEK
    test.broker.logs["out"][0].producers.clear()
    test.send("in", 2, "k")
    assert values(test) == [[1, 1], [2, 2]]


def test_an_old_output_that_retention_may_have_removed_counts_as_delivered() -> None:
    test = killed_before_delivery(arrives=True)
    test.host.seconds += WEEK
    test.broker.logs["out"][0] = MemoryLog(start=1, end=1)
    test.send("in", 2, "k")
    assert values(test) == [[2, 2]]
    assert "count as delivered" in test.warnings[0]


def test_a_compacted_topic_gets_an_old_output_that_it_may_lack() -> None:
    test = killed_before_delivery(arrives=False)
    test.host.seconds += WEEK
    test.broker.alter_topic("out", cleanup="compact")
    test.broker.logs["out"][0] = MemoryLog(start=1, end=1)
    test.send("in", 2, "k")
    assert values(test) == [[1, 1], [2, 2]]
    assert not test.warnings


@pytest.mark.parametrize("steps", range(12))
def test_a_task_that_was_idle_for_a_week_commits_a_new_epoch_before_it_uses_it(steps: int) -> None:
    test = counter().simulate()
    test.send("in", 1, "k")
    test.advance("7d")
    test.broker.logs["out"][0].producers.clear()
    test.send("in", 2, "k", run=False)
    for _ in range(steps):
        test.step()
    test.crash()
    assert (values(test), test.warnings) == ([[1, 1], [2, 2]], [])
    assert committed(test).outputs["out/0"].epoch == 1


def test_a_delivery_is_committed_within_the_interval_without_input() -> None:
    test = counter().simulate()
    test.send("in", 1, "k")
    assert committed(test).outputs["out/0"].queue
    test.advance("5500ms")
    assert not committed(test).outputs["out/0"].queue


def test_an_output_partition_that_is_down_holds_up_one_task_with_a_bound() -> None:
    app = App("app")
    app.stream("in").to("out")
    test = app.simulate(partitions=2)
    test.run()
    with without_leader(test, "out", 0):
        for number in range(20):
            test.send("in", number)
        test.advance("1s")
        assert values(test) == list(range(1, 20, 2))
        assert len({one.key for one in committed(test).outputs["out/0"].queue}) == SLOTS  # compaction keeps each
        assert committed(test).waiting == "out/0: it has no leader"
        test.crash()
    assert values(test) == list(range(0, 20, 2))


def test_undelivered_outputs_go_to_a_topic_that_was_made_again() -> None:
    test = killed_before_delivery(partitions=4)
    test.broker.create_topic("out")
    test.send("in", 2, "k")
    assert values(test) == [[1, 1], [2, 2]]
    test.advance("5500ms")
    test.broker.create_topic("out")
    test.send("in", 3, "k")
    test.advance("1s")
    assert values(test) == [[3, 3]]


def test_an_output_topic_that_has_lost_records_is_reported() -> None:
    test = counter().simulate()
    test.send("in", 1, "k")
    test.send("in", 2, "k")
    truncate(test.broker.logs["out"][0], 1)
    test.send("in", 3, "k")
    assert values(test) == [[1, 1], [3, 3]]
    assert "out/0 has lost" in test.warnings[0]


def test_a_commit_log_that_has_lost_commits_stops_the_task() -> None:
    test = counter().simulate()
    test.send("in", 1, "k")
    kept = len(commit_log(test).batches)
    test.send("in", 2, "k")
    truncate(commit_log(test), kept)
    for number in (3, 4):  # the owner notices, and so does the next one
        with pytest.raises(AppFailed, match="has lost commits"):
            test.send("in", number, "k")
        test.crash()
    skip(test)
    assert values(test)[-3:] == [[2, 2], [3, 3], [4, 4]]


def test_state_of_a_newer_format_stops_the_task_before_it_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    test = counter().simulate()
    test.send("in", 1, "k")
    written = len(commit_log(test).batches)
    monkeypatch.setattr("zbroker.streams.task.progress.FORMAT", 0)
    test.crash()
    with pytest.raises(AppFailed, match="has format 7, and this zbroker knows up to 0"):
        test.send("in", 2, "k")
    assert len(commit_log(test).batches) == written


# Owners ---


@pytest.mark.parametrize("successors", [1, 2])
def test_a_commit_that_arrives_after_a_successor_has_opened_is_refused(successors: int) -> None:
    test = (app := counter()).simulate()
    test.run()
    test.send("in", 1, "k", run=False)
    step_to_append(test, "commits")
    delayed, frozen = test.host.requests.popleft(), []
    for number in range(successors):
        frozen.append(other_worker(test, app))
        test.send("in", 2 + number, "k")
    end = commit_log(test).end
    test.host.requests.append(delayed)
    thaw(test, frozen[0])
    assert (frozen[0].tasks, frozen[0].error, commit_log(test).end) == ({}, None, end)
    assert values(test) == [[n, n] for n in range(1, successors + 2)]


def test_the_same_commit_twice_counts_once() -> None:
    test = counter().simulate()
    test.run()
    test.send("in", 1, "k", run=False)
    step_to_append(test, "commits")
    test.broker.handle(*test.host.requests[0][:2], lambda *_: None)
    test.send("in", 2, "k")
    assert values(test) == [[1, 1], [2, 2]]


@pytest.mark.parametrize("head_start", range(0, 16, 3))
def test_of_two_workers_that_race_for_a_new_task_one_wins(head_start: int) -> None:
    test = (app := counter()).simulate()
    for _ in range(head_start):
        test.step()
    rival = other_worker(test, app)
    for number in (1, 2):
        test.send("in", number, "k", run=False)
        thaw(test, rival)
    assert len(rival.tasks) + len(test.manager.tasks) == 1
    assert values(test) == [[1, 1], [2, 2]]


def test_an_epoch_near_its_limit() -> None:
    test = counter().simulate()
    test.send(LOG, msgspec.msgpack.encode((2**31 - 2, b"")), "open", run=False)
    test.send("in", 1, "k")
    assert values(test) == [[1, 1]]
    test.crash()
    with pytest.raises(AppFailed, match="all its epochs"):
        test.run()


def test_a_task_that_never_comes_back_holds_up_no_reader_and_no_other_task() -> None:
    test = counter().simulate(partitions={"in": 2})
    test.run()
    test.send("in", 1, "a", partition=0, run=False)
    step_to_append(test, "commits")
    test.crash()
    test.manager.assign({(LOG, 1)})
    test.send("in", 2, "b", partition=1)
    assert values(test) == [[2, 1]]


def test_an_input_may_grow_to_a_multiple_of_the_tasks() -> None:
    test = counter().simulate(partitions={"in": 2})
    for partitions in (2, 6):
        test.broker.alter_topic("in", partitions=partitions)
        for key in "abcdefgh":
            test.send("in", 0, key)
        test.advance("1s")
    assert test.state("number") == dict.fromkeys("abcdefgh", 2)
    test.broker.alter_topic("in", partitions=7)
    with pytest.raises(AppFailed, match="7 partitions now"):
        test.advance("1s")


def test_a_repartition_topic_is_emptied_behind_the_next_stage() -> None:
    test = window_counter(tumbling("1h"), rekey=True, idle="1h").simulate()
    send_at(test, 1, 2, 3)
    test.advance("15s")
    (log,) = test.broker.logs["_streams.app.out.key1.repartition"]
    assert log.start == log.end > 3


def test_at_least_once_keeps_outputs_out_of_the_commit_log_and_loses_none() -> None:
    app = App("app", guarantee="at_least_once")
    app.stream("in").to("out")
    test = app.simulate()
    test.send("in", 1)
    test.advance("5500ms")
    test.send("in", 2, run=False)
    step_to_append(test, "out")
    test.crash()
    assert values(test) == [1, 2, 2]


def test_the_next_stage_drops_a_repeated_batch_that_a_new_replica_does_not_know() -> None:
    test = window_counter(tumbling("1s"), rekey=True).simulate()
    send_at(test, 0)
    test.crash()  # before the delivery is committed
    test.broker.logs["_streams.app.out.key1.repartition"][0].producers.clear()
    test.finish()
    assert counts(test) == [("k", 0, 1000, 1)]


def test_a_run_to_the_end_reads_an_input_that_was_made_again_and_is_shorter() -> None:
    test = window_counter(tumbling("1s"), rekey=True, on_out_of_range="earliest").simulate()
    for moments in ((0, 1, 2), (5000,)):
        test.broker.create_topic("in")
        send_at(test, *moments, run=False)
        test.finish()
    assert counts(test) == [("k", 0, 1000, 3), ("k", 5000, 6000, 1)]
