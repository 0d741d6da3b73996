"""One voter alone, by script: mistakes that random histories may miss, each as a test that fails when it is made."""

from __future__ import annotations

import random

import pytest

from zbroker.core.metadata.raft.election import (
    MAX_EPOCHS_AHEAD,
    MAX_PLAUSIBLE_EPOCH,
    Election,
    ElectionSettings,
)
from zbroker.core.metadata.raft.vote_state import NAME, LoadVoteState, SaveVoteState, VoteState
from zbroker.errors import DataFolderError
from zbroker.protocol.peer_messages import VoteReply, VoteRequest
from zbroker.testing.simulator.disk import SimulatedDisk

TIMEOUT = 1000


class StubElectionIO:
    """Keeps what a voter says and saves; the test decides when a save is done."""

    def __init__(self) -> None:
        self.sent: list[tuple[str, VoteRequest | VoteReply]] = []
        self.saving: list[VoteState] = []
        self.position = (1, 10)
        self.election: Election

    def send(self, node: str, message: VoteRequest | VoteReply) -> None:
        self.sent.append((node, message))

    def save(self, vote_state: VoteState) -> None:
        self.saving.append(vote_state)

    def log_position(self) -> tuple[int, int]:
        return self.position

    def random(self) -> float:
        return 0.5

    def saved(self) -> list[tuple[str, VoteRequest | VoteReply]]:
        """The disk is done; what is said then."""
        while self.saving:
            self.election.on_saved(self.saving.pop(0))
        return self.said()

    def said(self) -> list[tuple[str, VoteRequest | VoteReply]]:
        sent, self.sent = self.sent, []
        return sent


NEW = VoteState()


def voter(vote_state: VoteState = NEW, *, now: int = 0, quiet: bool = True) -> tuple[Election, StubElectionIO]:
    """Voter `a` of three; `quiet`: long after its start, with no leader heard."""
    around = StubElectionIO()
    election = Election(
        "a", ["a", "b", "c"], vote_state, around, ElectionSettings(TIMEOUT), on_change=lambda: None, now=now
    )  # fmt: skip
    around.election = election
    if quiet:
        election._protects_until = 0
        election._leader_heard_at = -TIMEOUT
    return election, around


def ask(epoch: int, *, pre: bool = False, last_epoch: int = 1, end: int = 10) -> VoteRequest:
    return VoteRequest(epoch=epoch, last_epoch=last_epoch, log_end=end, pre_vote=pre)


def test_a_vote_is_spoken_of_only_once_it_is_on_disk() -> None:
    election, around = voter()
    election.on_vote_request("b", ask(5), 1)
    assert around.said() == []
    assert around.saved() == [("b", VoteReply(epoch=5, granted=True))]


def test_a_candidate_asks_only_once_its_own_vote_is_on_disk() -> None:
    election, around = voter(VoteState(4))
    election.on_tick(5000)
    assert all(isinstance(message, VoteRequest) and message.pre_vote for _, message in around.said())
    election.on_vote("b", VoteReply(epoch=5, granted=True, pre_vote=True), 5001)
    assert around.said() == []
    assert around.saving == [VoteState(5, "a")]
    assert [(node, message.epoch) for node, message in around.saved()] == [("b", 5), ("c", 5)]


def test_a_vote_that_nobody_asked_for_does_not_count() -> None:
    election, around = voter(VoteState(4))
    election.on_tick(5000)
    election.on_vote("b", VoteReply(epoch=5, granted=True, pre_vote=True), 5001)
    election.on_vote("b", VoteReply(epoch=5, granted=True), 5002)
    assert election.state == "candidate"
    assert [message.epoch for _, message in around.saved()] == [5, 5, 5, 5]
    assert election.state == "candidate"


def test_a_vote_survives_a_restart() -> None:
    election, around = voter()
    election.on_vote_request("b", ask(5), 1)
    (kept,) = around.saving
    around.saved()
    again, around = voter(kept)
    again.on_vote_request("c", ask(5), 1)
    assert around.saved() == [("c", VoteReply(epoch=5, granted=False))]
    again.on_vote_request("b", ask(5), 2)
    assert around.saved() == [("b", VoteReply(epoch=5, granted=True))]


def test_the_vote_state_on_disk() -> None:
    disk = SimulatedDisk(random.Random(0))
    disk.make_folder("metadata")
    disk.flush_folder("")
    load = LoadVoteState(owner="metadata", lane="metadata")
    assert load.run(disk) == VoteState()
    SaveVoteState(owner="metadata", lane="metadata", vote_state=VoteState(7, "b")).run(disk)
    disk.lose_power()
    disk.is_off = False
    assert load.run(disk) == VoteState(7, "b")
    size = disk.size(f"metadata/{NAME}")
    disk.write(f"metadata/{NAME}", size - 1, [b"\xff"])
    with pytest.raises(DataFolderError, match="may have voted"):
        load.run(disk)


def test_a_vote_of_an_older_candidacy_does_not_count() -> None:
    election, around = voter(VoteState(4))
    election.on_tick(5000)
    election.on_vote("b", VoteReply(epoch=5, granted=True, pre_vote=True), 5001)
    around.saved()
    election.on_tick(9000)
    election.on_vote("b", VoteReply(epoch=6, granted=True, pre_vote=True), 9001)
    assert election.state == "candidate"
    election.on_vote("c", VoteReply(epoch=5, granted=True), 9002)
    assert election.state == "candidate"
    around.saved()
    election.on_vote("c", VoteReply(epoch=5, granted=True), 9003)
    assert election.state == "candidate"
    election.on_vote("c", VoteReply(epoch=6, granted=True), 9004)
    assert (election.state, election.epoch, election.leader) == ("leader", 6, "a")


def test_the_same_voter_twice_is_no_majority() -> None:
    election, around = voter()
    five = Election(
        "a", ["a", "b", "c", "d", "e"], VoteState(), around, ElectionSettings(TIMEOUT),
        on_change=lambda: None, now=0,
    )  # fmt: skip
    five._protects_until = 0
    del election
    around.election = five
    five.on_tick(5000)
    for _ in range(3):
        five.on_vote("b", VoteReply(epoch=0, granted=True, pre_vote=True), 5001)
    assert five.state == "prospect"
    five.on_vote("c", VoteReply(epoch=0, granted=True, pre_vote=True), 5001)
    around.saved()
    for _ in range(3):
        five.on_vote("b", VoteReply(epoch=0, granted=True), 5002)
    assert five.state == "candidate"


def test_a_stranger_has_no_vote() -> None:
    election, _ = voter()
    election.on_tick(5000)
    election.on_vote("x", VoteReply(epoch=0, granted=True, pre_vote=True), 5001)
    assert election.state == "prospect"


def test_a_stranger_may_be_voted_for() -> None:
    """It may have been added in a log that is longer than this voter's."""
    election, around = voter()
    election.on_vote_request("x", ask(9), 1)
    assert around.saved() == [("x", VoteReply(epoch=9, granted=True))]


def test_two_disks_of_one_node_are_two_candidates() -> None:
    election, around = voter()
    election.on_vote_request("b", ask(9), 1, "old")
    election.on_vote_request("b", ask(9), 2, "new")
    assert [message.epoch * message.granted for _, message in around.saved()] == [9, 0]
    again, around = voter(VoteState(9, "b", "old"))
    again.on_vote_request("b", ask(9), 1, "new")
    again.on_vote_request("b", ask(9), 2, "old")
    assert [message.epoch * message.granted for _, message in around.saved()] == [0, 9]


def test_who_has_no_vote_gives_none_and_never_stands() -> None:
    election, around = voter()
    election.set_voters(["a", "b"], may_lead=False, may_vote=False, now=1)
    election.on_vote_request("b", ask(9), 2)
    election.on_tick(90_000)
    assert (around.saved(), election.due) == ([], None)
    election.set_voters(["a"], may_lead=True, may_vote=True, now=90_000)
    election.on_tick(90_000)
    around.saved()
    assert election.state == "leader", "who votes alone need not wait"


def test_a_candidate_that_loses_its_vote_stands_no_more() -> None:
    election, around = voter()
    election.on_tick(5000)
    election.on_vote("b", VoteReply(epoch=0, granted=True, pre_vote=True), 5001)
    election.set_voters(["b", "c"], may_lead=False, may_vote=True, now=5002)
    around.saved()
    election.on_vote("b", VoteReply(epoch=0, granted=True), 5003)
    election.on_vote("c", VoteReply(epoch=0, granted=True), 5003)
    assert election.state == "follower"


def test_the_leader_asks_a_voter_to_stand() -> None:
    election, around = voter(VoteState(5))
    election.on_leader_heard("b", 5, 1000)
    for sender, epoch in (("c", 5), ("b", 4), ("b", 6)):
        election.on_timeout_now(sender, epoch, 1001)
        assert (election.state, around.saving) == ("follower", [])
    election.on_timeout_now("b", 5, 1001)
    said = around.saved()
    assert [(node, message.epoch, message.leadership_transfer) for node, message in said] == [
        ("b", 6, True),
        ("c", 6, True),
    ]


def test_a_leader_that_hands_over_is_not_protected() -> None:
    election, around = voter(VoteState(5))
    election.on_leader_heard("b", 5, 1000)
    request = VoteRequest(epoch=6, last_epoch=1, log_end=10, leadership_transfer=True)
    election.on_vote_request("c", request, 1001)
    assert around.saved() == [("c", VoteReply(epoch=6, granted=True))]


@pytest.mark.parametrize(
    ("last_epoch", "end", "granted"),
    [(1, 10, True), (1, 11, True), (2, 1, True), (1, 9, False), (0, 99, False)],
)
@pytest.mark.parametrize("pre", [True, False])
def test_only_a_complete_log_is_voted_for(last_epoch: int, end: int, granted: bool, pre: bool) -> None:
    election, around = voter()
    election.on_vote_request("b", ask(5, pre=pre, last_epoch=last_epoch, end=end), 1)
    ((_, vote),) = around.saved()
    assert isinstance(vote, VoteReply)
    assert vote.granted is granted


def test_a_leader_that_is_heard_is_protected() -> None:
    election, around = voter(VoteState(5))
    assert election.on_leader_heard("b", 5, 1000)
    for pre in (True, False):
        election.on_vote_request("c", ask(6, pre=pre), 1000 + TIMEOUT - 1)
    assert [message for _, message in around.saved()] == [VoteReply(epoch=5, granted=False, pre_vote=True)]
    assert election.epoch == 5
    election.on_vote_request("c", ask(6, pre=True), 1000 + TIMEOUT)
    assert around.said() == [("c", VoteReply(epoch=6, granted=True, pre_vote=True))]


def test_evidence_of_death_waives_that_for_the_voter_that_saw_it() -> None:
    election, around = voter(VoteState(5))
    election.on_leader_heard("b", 5, 1000)
    election.on_connection_refused("b", 1005)
    election.on_vote_request("c", ask(6, pre=True), 1006)
    assert around.said() == [("c", VoteReply(epoch=6, granted=True, pre_vote=True))]
    election.on_leader_heard("b", 5, 1010)
    election.on_vote_request("c", ask(6, pre=True), 1011)
    assert around.said() == [("c", VoteReply(epoch=5, granted=False, pre_vote=True))]


def test_a_voter_that_has_just_started_protects_whom_it_may_have_answered() -> None:
    election, around = voter(VoteState(5), now=100, quiet=False)
    election.on_vote_request("c", ask(6), 100 + TIMEOUT - 1)
    assert around.saved() == []
    election.on_vote_request("c", ask(6), 100 + TIMEOUT)
    assert around.saved() == [("c", VoteReply(epoch=6, granted=True))]


def test_a_pre_vote_binds_nobody() -> None:
    election, around = voter(VoteState(5))
    for candidate in ("b", "c"):
        election.on_vote_request(candidate, ask(6, pre=True), 1)
    assert [message for _, message in around.said()] == [VoteReply(epoch=6, granted=True, pre_vote=True)] * 2
    assert (around.saving, election.epoch) == ([], 5)


def test_a_newer_epoch_ends_a_leadership_before_it_is_on_disk() -> None:
    election, around = voter()
    election.on_tick(5000)
    election.on_vote("b", VoteReply(epoch=0, granted=True, pre_vote=True), 5001)
    around.saved()
    election.on_vote("b", VoteReply(epoch=0, granted=True), 5002)
    assert election.state == "leader"
    election.on_newer_epoch(3, 5003)
    assert (election.state, election.leader) == ("follower", None)
    assert not election.on_leader_heard("c", 3, 5004), "its epoch is not on disk here yet"
    around.saved()
    assert election.on_leader_heard("c", 3, 5005)


def test_one_vote_state_at_a_time_is_on_its_way() -> None:
    election, around = voter()
    election.on_newer_epoch(3, 1)
    election.on_newer_epoch(4, 2)
    election.on_newer_epoch(5, 3)
    assert around.saving == [VoteState(3)]
    around.saved()
    assert election.epoch == 5


def test_a_vote_state_that_found_no_room_is_saved_later() -> None:
    election, around = voter()
    election.on_newer_epoch(3, 1)
    assert around.saving.pop() == VoteState(3)
    election.on_save_failed()
    assert not around.saving
    election.on_tick(2)
    assert around.saving == [VoteState(3)]
    around.saved()
    assert election.on_leader_heard("b", 3, 3)


# Epochs that nobody can have reached ---

ABSURD = 2**31 - 1


@pytest.mark.parametrize("own", [4, MAX_PLAUSIBLE_EPOCH - 1, MAX_PLAUSIBLE_EPOCH + 7])
def test_an_absurd_epoch_is_ignored_whoever_names_it(own: int) -> None:
    """It would be the last: nobody could stand any more."""
    election, around = voter(VoteState(own))
    election.on_vote_request("b", ask(ABSURD), 1)
    election.on_vote_request("b", ask(ABSURD, pre=True), 1)
    election.on_vote("b", VoteReply(epoch=ABSURD), 1)
    election.on_newer_epoch(ABSURD, 1)
    assert not election.on_leader_heard("b", ABSURD, 1)
    assert election.epoch == own
    assert not around.saving
    assert not around.said()
    election.on_vote_request("b", ask(own + 1), 1)
    assert around.saved() == [("b", VoteReply(epoch=own + 1, granted=True))]


def test_epochs_go_on_where_one_was_named_that_is_as_large_as_may_be() -> None:
    election, around = voter(VoteState(4))
    election.on_newer_epoch(MAX_PLAUSIBLE_EPOCH, 1)
    around.saved()
    assert election.epoch == MAX_PLAUSIBLE_EPOCH
    election.on_vote_request("b", ask(MAX_PLAUSIBLE_EPOCH + MAX_EPOCHS_AHEAD), 1)
    assert around.saved() == [("b", VoteReply(epoch=MAX_PLAUSIBLE_EPOCH + MAX_EPOCHS_AHEAD, granted=True))]


def test_elections_back_off_until_there_is_a_leader() -> None:
    election, around = voter(VoteState(1))
    waits = []
    for epoch in range(2, 9):
        now = election.due
        election.on_tick(now)
        election.on_vote("b", VoteReply(epoch=epoch, granted=True, pre_vote=True), now)
        around.saved()
        waits.append(election.due - now)
    assert waits == [1250, 1250, 1250, 2500, 5000, 10_000, 10_000]
    election.on_leader_heard("b", 8, now)
    assert election.due - now == 1250
