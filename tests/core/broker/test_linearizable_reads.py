"""Who waits for a leadership to be confirmed, one question at a time."""

from __future__ import annotations

from zbroker.core.broker.linearizable_reads import CONFIRM_TIMEOUT_MS, LinearizableReads
from zbroker.errors import NotLeader, ZBrokerError


class StubLeader:
    """A leadership whose replicas answer when the test says so."""

    def __init__(self) -> None:
        self.epoch, self.newer_epoch = 5, -1
        self.asked = self.confirmed_read_round = 0

    def start_read_round(self, now: int) -> int:
        self.asked += 1
        return self.asked


class ReadsHarness:
    """Those who wait at a leader, and what each was told."""

    def __init__(self) -> None:
        self.leader = StubLeader()
        self.reads = LinearizableReads("partition 0 of topic 't'")
        self.told: dict[str, ZBrokerError | None] = {}

    def add(self, name: str, now: int = 0, timeout: int = CONFIRM_TIMEOUT_MS) -> None:
        self.reads.add(
            self.leader,  # type: ignore[arg-type]
            lambda error: self.told.update({name: error}),
            now,
            timeout,
        )

    def advance(self, confirmed: int) -> None:
        self.leader.confirmed_read_round = confirmed
        self.reads.advance(self.leader, 0)  # type: ignore[arg-type]

    def tick(self, now: int) -> None:
        self.reads.on_tick(self.leader, now)  # type: ignore[arg-type]


def test_one_question_serves_all_who_came_before_it_and_nobody_who_came_later() -> None:
    harness = ReadsHarness()
    harness.add("a")
    harness.add("b")
    harness.add("c")
    assert harness.leader.asked == 1
    harness.advance(1)
    assert harness.told == {"a": None}, "b and c came after the question"
    assert harness.leader.asked == 2
    harness.advance(1)
    assert harness.told == {"a": None}
    harness.advance(2)
    assert list(harness.told) == ["a", "b", "c"]
    assert not harness.reads.pending


def test_a_question_that_may_be_lost_is_asked_again_until_it_is_too_late() -> None:
    harness = ReadsHarness()
    harness.add("a", now=0)
    harness.add("people", now=0, timeout=500)
    harness.tick(100)
    assert harness.leader.asked == 2
    harness.tick(500)
    assert [(name, error and error.code) for name, error in harness.told.items()] == [("people", "not_ready")]
    harness.tick(CONFIRM_TIMEOUT_MS)
    error = harness.told["a"]
    assert error is not None
    assert (error.code, error.retriable) == ("not_ready", True)
    harness.add("later", now=CONFIRM_TIMEOUT_MS)
    harness.advance(harness.leader.asked)
    assert harness.told["later"] is None


def test_a_newer_epoch_refuses_at_once() -> None:
    harness = ReadsHarness()
    harness.add("a")
    harness.add("b")
    harness.leader.newer_epoch = 6
    harness.advance(0)
    assert {name: type(error) for name, error in harness.told.items()} == {"a": NotLeader, "b": NotLeader}
