"""`consume` while it follows a topic: what ends it and what does not, what it says; and the last records of a topic."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import click
import pytest
from click.testing import CliRunner

from zbroker import Record
from zbroker.cli.commands import consume
from zbroker.cli.commands.consume import ConsumeLoop, merge_last
from zbroker.cli.unreadable_records import UnreadableRecords
from zbroker.errors import DataDamaged, InvalidRecord, MemberFenced, ServersUnreachable, TopicChanged, ZBrokerError


class Consumer:
    """What a consumer does, one poll after the other; at the end it has ended."""

    def __init__(self, *polls: int | ZBrokerError) -> None:
        self.polls = list(polls)
        self.asked: list[int] = []

    @property
    def ended(self) -> bool:
        return not self.polls

    def position(self, _topic, _partition):
        return None

    def poll(self, _timeout: float, most: int) -> list[Record]:
        self.asked.append(most)
        if not self.polls:
            return []
        found = self.polls.pop(0)
        if isinstance(found, ZBrokerError):
            raise found
        return [record(at) for at in range(min(found, most))]


def record(at: int, partition: int = 0, offset: int = 0) -> Record:
    return Record("t", partition, offset, at, None, b"%d" % at, ())


def follow(
    *polls: int | ZBrokerError,
    most: int | None = None,
    ends: bool = False,
    answers: Iterable[Any] = (),
    group: str | None = None,
) -> tuple[str, str]:
    """What is written and what is said."""
    outcomes = iter(answers)

    def ask() -> None:
        outcome = next(outcomes, None)
        if outcome is not None:
            raise outcome

    def write(records: Iterable[Record]) -> bytes:
        return b"".join((one.value or b"") + b"\n" for one in records)

    with CliRunner().isolation() as (out, err, _):
        follower = ConsumeLoop(
            write,
            most,
            check_servers=ask,
            idle_timeout=0,
            has_end=ends,
            topics=["t"],
            unreadable=UnreadableRecords(group),
        )
        follower.run(Consumer(*polls), commit=False)  # type: ignore[arg-type]
        return out.getvalue().decode(), err.getvalue().decode()


@pytest.mark.parametrize("reason", ["session", "max_poll_interval"])
def test_a_member_that_was_stopped_for_a_while_joins_again(reason: str) -> None:
    written, said = follow(1, MemberFenced("out", reason=reason), 2)
    assert written == "0\n0\n1\n"
    assert said.count("\n") == 1
    assert "it joins again" in said


def test_a_replaced_static_member_ends() -> None:
    with pytest.raises(MemberFenced):
        follow(1, MemberFenced("out", reason="replaced"), 2)


def test_an_endless_consumer_reads_a_topic_that_was_created_again() -> None:
    written, said = follow(1, TopicChanged("changed", topic="t", partition=2), 2)
    assert written == "0\n0\n1\n"
    assert said == "zbroker: warning: topic t was deleted and created again; reading its partition 2 from the start\n"


def test_a_consumer_names_a_restore() -> None:
    _, said = follow(1, TopicChanged("changed", topic="t", partition=2, restored=True), 2)
    assert "topic t was restored from a backup;" in said


def test_a_bounded_consumer_does_not_mix_two_topics_of_one_name() -> None:
    with pytest.raises(click.ClickException, match="topic t was deleted and created again while it was read"):
        follow(1, TopicChanged("changed", topic="t", partition=0), 2, ends=True)


@pytest.mark.parametrize("kind", [DataDamaged, InvalidRecord])
@pytest.mark.parametrize(
    ("group", "command"),
    [
        (None, "zbroker consume t --partition 0 --from 100"),
        ("g", "zbroker group reset g --topic t --partition 0 --to 100 --yes"),
    ],
)
def test_an_error_about_unreadable_records_says_how_to_continue(
    kind: type[ZBrokerError], group: str | None, command: str
) -> None:
    with pytest.raises(click.ClickException) as raised:
        follow(1, kind("unreadable", topic="t", partition=0, first=53, next=100), group=group)
    assert raised.value.message.startswith("partition 0 of t: unreadable; ")
    assert raised.value.message.endswith(f"`{command}`")


def test_no_more_is_read_than_is_wanted() -> None:
    assert follow(2, 5, 5, most=4) == ("0\n1\n0\n1\n", "")


def test_an_endless_consumer_waits_for_servers() -> None:
    assert follow(0, 0, 1, answers=[ServersUnreachable("nobody answers")]) == ("0\n", "")


def test_a_bounded_consumer_fails_without_servers() -> None:
    with pytest.raises(ServersUnreachable):
        follow(0, 1, ends=True, answers=[ServersUnreachable("nobody answers")])


def test_a_person_hears_what_is_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    assert follow(0, 0, 1)[1] == ""
    monkeypatch.setattr(consume, "on_terminal", lambda: True)
    with CliRunner().isolation():
        terminal = type(consume.sys.stderr)
    monkeypatch.setattr(terminal, "isatty", lambda _self: True, raising=False)
    assert follow(0, 0, 1)[1] == "zbroker: waiting for new records of t; press Ctrl-C to stop\n"


# The last records ---


def test_the_last_records_are_in_the_order_of_their_times_and_of_their_partitions() -> None:
    one = [record(at, 0, offset) for offset, at in enumerate([10, 30, 20, 50])]
    other = [record(at, 1, offset) for offset, at in enumerate([15, 40, 60])]
    times = [each.timestamp for each in merge_last([one, other], 5)]
    assert times == [30, 20, 40, 50, 60]
    assert merge_last([one, other], 0) == []
    assert len(merge_last([one, [], other], 100)) == 7


# A signal ---


class Member(Consumer):
    """A member of a group: what it is asked to commit. After its last poll, a signal comes within the next one."""

    ended = False  # type: ignore[assignment]

    def __init__(self, *polls: int) -> None:
        super().__init__(*polls)
        self.commits: list[dict[tuple[str, int], int]] = []

    def poll(self, timeout: float, most: int) -> list[Record]:
        if not self.polls:
            raise KeyboardInterrupt
        return [record(at, offset=at) for at in range(len(super().poll(timeout, most)))]

    def commit(self, offsets: dict[tuple[str, int], int], timeout: float | None = None) -> None:
        self.commits.append(offsets)


def interrupt(member: Member, *, has_end: bool = False) -> list[dict[tuple[str, int], int]]:
    """What a member commits that writes its records until a signal comes."""
    follower = ConsumeLoop(
        lambda records: b"".join((one.value or b"") + b"\n" for one in records),
        None, check_servers=lambda: None, idle_timeout=9, has_end=has_end, topics=["t"],
    )  # fmt: skip
    with pytest.raises(KeyboardInterrupt):
        follower.run(member, commit=True)  # type: ignore[arg-type]
    return member.commits


@pytest.mark.parametrize("has_end", [False, True])
def test_a_signal_before_the_end_causes_a_warning(has_end: bool, capsys: pytest.CaptureFixture[str]) -> None:
    interrupt(Member(), has_end=has_end)
    assert ("stopped before the end" in capsys.readouterr().err) == has_end


@pytest.mark.parametrize(("written", "commits"), [(b"0\n1\n", [{("t", 0): 2}]), (b"0\n", []), (b"", [])])
def test_a_signal_while_records_are_written(
    monkeypatch: pytest.MonkeyPatch, written: bytes, commits: list[dict[tuple[str, int], int]]
) -> None:
    def interrupted(_data: bytes, sizes: list[int]) -> None:
        sizes.append(len(written))
        raise KeyboardInterrupt

    monkeypatch.setattr(consume.terminal, "write", interrupted)
    assert interrupt(Member(2)) == commits


def test_a_signal_within_the_next_poll(monkeypatch: pytest.MonkeyPatch) -> None:
    """That poll may have counted its own records as handed over, and nobody has seen them."""
    monkeypatch.setattr(consume.terminal, "write", lambda data, sizes: sizes.append(len(data)))
    assert interrupt(Member(2)) == [{("t", 0): 2}]
    assert interrupt(Member()) == []


def test_a_signal_in_a_quiet_topic_does_not_move_the_group_back(monkeypatch: pytest.MonkeyPatch) -> None:
    """The consumer may have committed past a transaction's marker since."""
    monkeypatch.setattr(consume.terminal, "write", lambda data, sizes: sizes.append(len(data)))
    assert interrupt(Member(2, 0)) == []
    assert interrupt(Member(2, 0, 3)) == [{("t", 0): 3}]
