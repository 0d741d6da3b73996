"""A stream app under the faults of a simulated cluster, and mistakes that the rule `exactly-once` must notice."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from simulation.run import simulate

from zbroker.protocol import messages
from zbroker.streams.task.commit_log import CommitLog, encode_records
from zbroker.streams.task.outbox import Outbox
from zbroker.streams.task.task import Task


@pytest.mark.long_cases("moves-2")
@pytest.mark.parametrize(("profile", "seed"), [("mixed", 0), ("storm", 1), ("moves", 2)])
def test_each_result_is_written_once_whatever_happens(profile: str, seed: int) -> None:
    result = simulate(seed, profile, streams=True)
    assert not result.problems, "\n".join([*result.problems, result.place])
    assert result.checks["exactly-once results"] > 0


def send_outputs_before_the_commit(patch: pytest.MonkeyPatch) -> None:
    commit = Task._commit

    async def send_first(self: Task, changes: Any, outputs: Any, *progress: Any) -> None:
        await self.outbox.send_uncommitted(outputs)
        await commit(self, changes, {}, *progress)

    patch.setattr(Task, "_commit", send_first)


def leave_the_fence_out(patch: pytest.MonkeyPatch) -> None:
    async def append(self: CommitLog, records: Any) -> messages.ProduceReply:
        return await self.partition.writer().append(encode_records(records))

    patch.setattr(CommitLog, "_append", append)


def send_outputs_under_a_new_identity(patch: pytest.MonkeyPatch) -> None:
    open_partition = Outbox._open_partition

    async def renumber(self: Outbox, name: str, *arguments: Any) -> None:
        await open_partition(self, name, *arguments)
        self._next_epoch(self._outputs[name])

    patch.setattr(Outbox, "_open_partition", renumber)


@pytest.mark.parametrize(
    "mistake", [send_outputs_before_the_commit, leave_the_fence_out, send_outputs_under_a_new_identity]
)
@pytest.mark.slow
@pytest.mark.long
def test_a_mistake_is_noticed(mistake: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch) -> None:
    mistake(monkeypatch)
    runs = (simulate(seed, "process", streams=True, nodes=1).problems for seed in range(30))
    assert "exactly-once: " in next(filter(None, runs))[0]
