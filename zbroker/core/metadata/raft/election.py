"""Raft's election of the metadata log's leader, with pre-vote and check-quorum.

An `Election` is one voter's part. It does no I/O: its owner passes in the time, random numbers and the log's position.
Every message that depends on a new epoch or a vote waits in `_after_save` until the vote state is on disk.

With *pre-vote*, a voter first asks whether it would win, before it begins an epoch; meanwhile it is a *prospect*. So a
voter that was cut off does not disturb the others with a higher epoch. With *check-quorum*, a leader steps down once it
no longer hears a majority. Nodes are *busy* if this node has lately seen itself or another node stand still for a
while, as on an overloaded machine. The *allowance* is the extra time for which it then waits.

========= ================================================ ========= ==================================================
state     on                                               next      effect
========= ================================================ ========= ==================================================
follower  silence for the election timeout                 prospect  asks for pre-votes
follower  the leader's port refuses connects               prospect  asks for pre-votes, at once or after a short pause
prospect  a majority of pre-votes                          candidate begins an epoch, votes for itself, asks for votes
prospect  no majority in time                              prospect  asks again, after a random pause
prospect  a better prospect asks, while nodes are busy     follower  gives way, so that the votes are not split
candidate a majority of votes                              leader    leads the epoch
candidate no majority in time                              prospect  asks for pre-votes
any       an append of the present epoch                   follower  follows the sender
any       a message of a newer epoch                       follower  saves the epoch, without a vote
follower  the leader asks it to stand (`TimeoutNow`)       candidate asks for votes at once, without pre-votes
leader    no majority heard for the election timeout       follower  steps down (check-quorum); the epoch stays
========= ================================================ ========= ==================================================

**Votes.** A voter gives one vote per epoch, to a candidate whose log ends no earlier than its own (by epoch, then
offset). While a voter hears from a leader, it gives neither votes nor pre-votes. So a node that has lost contact with
the leader cannot depose it. There are two exceptions. A voter whose connect to the leader's port was refused may vote
at once, because the leader's process has ended. And all voters may vote for a candidate that the leader itself has
asked to stand. After an unclean stop, a voter's `RestartCheck` has to allow each vote, also the vote for itself.

**Slow voters.** Every wait for a leader or for votes is longer by the `allowance`. And after three epochs in a row
without a leader, each doubles the timeout, up to `BACKOFF_MAX` times: votes may take longer than one timeout.

**Voters** may change at any time (`set_voters`). A voter gives its vote to any candidate, even to one that is not a
voter as far as it knows, because the candidate's log may be newer. The candidate knows whose votes count (Ongaro's
dissertation, section 4.1).

**Absurd epochs.** All nodes take over the newest epoch that they hear of. A bug or a flipped bit could make a node send
an epoch so high that none are left for later elections. So an epoch beyond `MAX_PLAUSIBLE_EPOCH` is ignored, unless it
is only a few elections away from the known one. Elections alone never lead there: one per second would take 34 years.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Literal, Protocol

import msgspec

from zbroker.core.metadata.raft.restart_check import RestartCheck
from zbroker.core.metadata.raft.vote_state import VoteState
from zbroker.core.replication.high_watermark import is_majority
from zbroker.protocol.peer_messages import VoteReply, VoteRequest

State = Literal["follower", "prospect", "candidate", "leader"]

STAGGER_MS = 20
"""Once the leader's process has ended, each voter asks for votes so much later than the one before it in the order."""
FIRST_ELECTION_MS = 50
"""The election timeout of the first voter in a cluster that never had a leader."""
PRE_VOTE_RETRY_MS = 15
"""The pause between pre-votes once the leader's process has ended. Other voters may notice the end a moment later."""
BACKOFF_MAX = 8
"""How many times as long the election timeout gets while elections fail."""


MAX_PLAUSIBLE_EPOCH = 2**30
"""Epochs up to this one are always accepted. It is half of the possible range."""
MAX_EPOCHS_AHEAD = 1000
"""A larger epoch is accepted only if it is at most so far beyond the node's own."""


class ElectionSettings(msgspec.Struct, frozen=True):
    """Times in milliseconds.

    Attributes:
        timeout: the election timeout. A voter that has not heard from the leader for so long asks for votes; until
            then it votes for no other node. Each wait is extended at random by up to half.
    """

    timeout: int = 1000


class ElectionIO(Protocol):
    """What an `Election` needs from its owner."""

    def send(self, node: str, message: VoteRequest | VoteReply) -> None:
        """Sends a message to a voter. It may be lost."""

    def save(self, vote_state: VoteState) -> None:
        """Begins to save the vote state. `Election.on_saved` must be called once it is on disk."""

    def log_position(self) -> tuple[int, int]:
        """The epoch of the last flushed record in the log, and the offset after it."""

    def random(self) -> float:
        """A random number from 0 to 1, without 1."""


class Election:
    """One voter's part in elections. See the module for its states.

    Attributes:
        epoch: the newest epoch on this node's disk.
        leader: the leader of that epoch, or None if it is not known.
        state: see the module.
        voters: the names of the voters.
        on_change: called after every change of epoch, leader or state.
        allowance: ms that this voter waits longer at present, because nodes are busy.
        restart_check: set after an unclean stop, for as long as this voter does not rely on its own log.
        may_lack_records: that check has ended without the other voters, and this voter has not led since.
    """

    def __init__(
        self,
        node: str,
        voters: Sequence[str],
        vote_state: VoteState,
        io: ElectionIO,
        settings: ElectionSettings,
        *,
        on_change: Callable[[], None],
        now: int,
        disk_id: str = "",
    ) -> None:
        """
        Args:
            voters: the names of the voters until `set_voters` is called. This node votes if it is among them.
            vote_state: the vote state on disk.
            on_change: called after every change of epoch, leader or state.
            disk_id: the id of this node's disk.
        """
        self.node = node
        self.voters = sorted(voters)
        self._disk = disk_id
        self._may_lead = node in self.voters
        self._may_vote = True
        self._by_transfer = False
        self.state: State = "follower"
        self.leader: str | None = None
        self.on_change = on_change
        self.restart_check: RestartCheck | None = None
        self.may_lack_records = False
        self.allowance = 0
        self._leaderless_epochs = 0
        self._pre_votes_since = now
        self._vote_state = vote_state
        self._saved_vote_state = vote_state
        self._saving = False
        self._after_save: list[Callable[[], None]] = []
        self._io = io
        self._settings = settings
        self._now = now
        self._leader_heard_at = now
        self._refusing_nodes: set[str] = set()
        self._votes_granted: set[str] = set()
        self._election_at = now if self.voters == [node] else now + self._random_timeout()
        self._protects_until = now + settings.timeout if vote_state.epoch >= 0 else now

    @property
    def epoch(self) -> int:
        """See the class."""
        return self._saved_vote_state.epoch

    @property
    def due(self) -> int | None:
        """When to call `on_tick`, monotonic ms."""
        if self.state == "leader" or not self._may_lead:
            return None
        is_hurried = self.state == "prospect" or self.leader in self._refusing_nodes or len(self.voters) == 1
        return self._election_at if is_hurried else self._election_at + self.allowance

    def set_voters(self, voters: Sequence[str], *, may_lead: bool, may_vote: bool, now: int) -> None:
        """Sets the voters.

        Args:
            may_lead: whether this node may stand for election.
            may_vote: whether this node may vote. Also True if it may be a voter according to a newer log than its own.
        """
        self._now = now
        if may_lead and not self._may_lead:
            self._election_at = now if list(voters) == [self.node] else now + self._random_timeout()
        self.voters = sorted(voters)
        self._may_lead, self._may_vote = may_lead, may_vote
        if not may_lead and self.state in ("prospect", "candidate"):
            self.state = "follower"
            self._votes_granted = set()
            self.on_change()

    # Messages ---

    def on_vote_request(self, sender: str, request: VoteRequest, now: int, disk_id: str = "") -> None:
        """A node asks for a vote or a pre-vote.

        Args:
            disk_id: the id of the sender's disk.
        """
        self._now = now
        if not self._may_vote or self._is_implausible(request.epoch):
            return
        if self.restart_check is not None:
            self.restart_check.on_vote_request(sender, request, self.voters, now)
        if request.pre_vote:
            if sender == self.leader and request.epoch > self._vote_state.epoch and self.allowance:
                self.leader = None  # it has stepped down, and is not merely slow
            willing = (
                request.epoch > self._vote_state.epoch
                and not self._is_leader_protected()
                and self._is_log_up_to_date(request)
            )
            epoch = request.epoch if willing else self._vote_state.epoch
            self._io.send(sender, VoteReply(epoch=epoch, granted=willing, pre_vote=True))
            if willing and self.allowance:
                self._give_way(sender, request)
            return
        protected = self._is_leader_protected() and not request.leadership_transfer
        if protected and request.epoch > self._vote_state.epoch:
            return  # refuses the vote, and ignores the new epoch, to protect the present leader
        up_to_date = self._is_log_up_to_date(request)
        if request.epoch > self._vote_state.epoch:
            vote = VoteState(request.epoch, sender, disk_id) if up_to_date else VoteState(request.epoch)
            self._step_down(vote, None)
        own = self._vote_state
        granted = (
            request.epoch == own.epoch
            and (own.voted_for is None or (own.voted_for, own.disk_id) == (sender, disk_id))
            and up_to_date
        )
        if granted and own.voted_for is None:
            self._election_at = now + self._random_timeout()
            self._set_vote_state(VoteState(request.epoch, sender, disk_id))
        epoch = self._vote_state.epoch
        self._when_saved(lambda: self._io.send(sender, VoteReply(epoch=epoch, granted=granted)))

    def on_vote(self, sender: str, vote: VoteReply, now: int) -> None:
        """A voter has answered a request for its vote."""
        self._now = now
        if sender not in self.voters or self._is_implausible(vote.epoch):
            return
        if vote.epoch > self._vote_state.epoch and not (vote.pre_vote and vote.granted):
            self._step_down(VoteState(vote.epoch), None)
            return
        if not vote.granted:
            return
        if vote.pre_vote and self.state == "prospect" and vote.epoch == self._vote_state.epoch + 1:
            self._votes_granted.add(sender)
            if is_majority(self._votes_granted, self.voters) and self._may_support(vote.epoch, self._io.log_position()):
                self._become_candidate()
        elif (
            not vote.pre_vote
            and self.state == "candidate"
            and vote.epoch == self._vote_state.epoch
            and self._saved_vote_state == self._vote_state  # no vote was requested before that
        ):
            self._votes_granted.add(sender)
            self._count_votes()

    def on_leader_heard(self, sender: str, epoch: int, now: int) -> bool:
        """A node that says it leads has sent a message.

        Returns:
            False if its epoch is over or not on disk here yet, or if this node itself leads the epoch.
        """
        self._now = now
        if epoch < self._vote_state.epoch or (epoch == self._vote_state.epoch and self.state == "leader"):
            return False
        if self._is_implausible(epoch):
            return False
        self._leader_heard_at = now
        self._refusing_nodes.discard(sender)
        self._leaderless_epochs = 0
        self._election_at = now + self._random_timeout()
        if epoch > self._vote_state.epoch:
            self._step_down(VoteState(epoch), sender)
        elif self.leader != sender or self.state != "follower":
            self.state = "follower"
            self.leader = sender
            self.on_change()
        return self._saved_vote_state.epoch == epoch

    def on_newer_epoch(self, epoch: int, now: int) -> None:
        """A node has answered with a newer epoch."""
        self._now = now
        if epoch > self._vote_state.epoch and not self._is_implausible(epoch):
            self._step_down(VoteState(epoch), None)

    def on_timeout_now(self, sender: str, epoch: int, now: int) -> None:
        """The leader asks this voter to take over: it stands for election at once, without pre-votes."""
        self._now = now
        current = epoch == self._vote_state.epoch == self._saved_vote_state.epoch
        if self._may_lead and current and sender == self.leader and self.state == "follower":
            self._become_candidate(by_transfer=True)

    # Connections and time ---

    def on_connection_refused(self, node: str, now: int) -> None:
        """A node's port has refused a connect from this voter, so the node's process has ended."""
        self._now = now
        self._refusing_nodes.add(node)
        if node == self.leader and self.state == "follower" and self._may_lead:
            # A voter that is being removed stands last.
            standing = [voter for voter in (*self.voters, self.node) if voter not in self._refusing_nodes]
            self._election_at = now + STAGGER_MS * standing.index(self.node)

    def on_node_back(self, node: str) -> None:
        """A node answers again."""
        self._refusing_nodes.discard(node)

    def on_tick(self, now: int) -> None:
        """Does what is due by time."""
        self._now = now
        if self._vote_state != self._saved_vote_state and not self._saving:
            self._save_vote_state()  # the disk was full
        if self.restart_check is not None and self.restart_check.is_overdue(now - self.allowance):
            self.restart_check = None
            self.may_lack_records = True
        due = self.due
        if due is not None and now >= due:
            self._start_pre_vote()

    def on_quorum_lost(self, now: int) -> None:
        """The leader steps down, because it has not heard a majority for the election timeout."""
        self._now = now
        if self.state == "leader":
            self.state = "follower"
            self.leader = None
            self._election_at = now + self._random_timeout() - self.allowance  # there is no leader to wait for
            self.on_change()

    def on_saved(self, vote_state: VoteState) -> None:
        """A vote state is on disk. Sends the messages that waited for it, unless a newer state is being saved."""
        self._saved_vote_state = vote_state
        self._saving = False
        if vote_state != self._vote_state:
            self._save_vote_state()
        else:
            actions, self._after_save = self._after_save, []
            for action in actions:
                action()
            self.on_change()

    def on_save_failed(self) -> None:
        """The vote state could not be saved, because the disk is full. `on_tick` tries again; no message is sent."""
        self._saving = False

    # Standing for election ---

    def _start_pre_vote(self) -> None:
        """Asks all voters for pre-votes."""
        if self.state != "prospect" or self._now >= self._pre_votes_since + self.allowance:
            self._votes_granted = {self.node}  # not at each repetition, since busy voters answer at different times
            self._pre_votes_since = self._now
        self.state = "prospect"
        known_gone = self.leader in self._refusing_nodes
        if not known_gone:
            self.leader = None
        self._election_at = self._now + (PRE_VOTE_RETRY_MS if known_gone else self._random_timeout() // 2)
        if is_majority([self.node], self.voters):
            self._become_candidate()
            return
        self._send_vote_requests(self._vote_state.epoch + 1, pre=True)

    def _give_way(self, other: str, request: VoteRequest) -> None:
        """Leaves the election to a prospect with a longer log, or with an equal log and an earlier name.

        Random timeouts do not keep voters apart whose messages wait for seconds.
        """
        is_better = (request.last_epoch, request.log_end) > self._io.log_position() or other < self.node
        if is_better and self.state == "prospect":
            self.state = "follower"
            self.leader = None
            self._election_at = self._now + self._random_timeout()

    def _become_candidate(self, *, by_transfer: bool = False) -> None:
        """Begins a new epoch with a vote for itself. The requests for votes wait until this is on disk."""
        self.state = "candidate"
        self._by_transfer = by_transfer
        self.leader = None
        self._votes_granted = set()
        self._election_at = self._now + self._random_timeout()
        self._set_vote_state(VoteState(self._vote_state.epoch + 1, self.node, self._disk))
        self._when_saved(self._request_votes)

    def _request_votes(self) -> None:
        if self.state != "candidate":
            return
        self._votes_granted = {self.node}
        self._send_vote_requests(self._saved_vote_state.epoch, pre=False)
        self._count_votes()

    def _count_votes(self) -> None:
        if self.state == "candidate" and is_majority(self._votes_granted, self.voters):
            self.state = "leader"
            self.leader = self.node
            self._refusing_nodes.clear()
            self._leaderless_epochs = 0
            self.restart_check = None
            self.on_change()

    def _send_vote_requests(self, epoch: int, *, pre: bool) -> None:
        last_epoch, end = self._io.log_position()
        for voter in self.voters:
            if voter != self.node:
                message = VoteRequest(
                    epoch=epoch, last_epoch=last_epoch, log_end=end, pre_vote=pre,
                    leadership_transfer=self._by_transfer and not pre,
                )  # fmt: skip
                self._io.send(voter, message)

    # Helpers ---

    def _is_implausible(self, epoch: int) -> bool:
        """Whether an epoch is too high to come from elections."""
        return epoch > MAX_PLAUSIBLE_EPOCH and epoch > self._vote_state.epoch + MAX_EPOCHS_AHEAD

    def _is_leader_protected(self) -> bool:
        """Whether this voter must not vote for others: it leads, or has heard from a leader within the timeout."""
        if self.state == "leader":
            return True
        if self._now < self._protects_until and self.leader is None and not self._refusing_nodes:
            return True  # this voter may have answered a leader just before its restart
        heard = self._now - self._leader_heard_at < self._settings.timeout + self.allowance
        return heard and self.leader is not None and self.leader not in self._refusing_nodes

    def _is_log_up_to_date(self, request: VoteRequest) -> bool:
        """Whether a candidate's log is at least as up to date as this voter's (Raft, section 5.4.1)."""
        position = (request.last_epoch, request.log_end)
        return position >= self._io.log_position() and self._may_support(request.epoch, position)

    def _may_support(self, epoch: int, position: tuple[int, int]) -> bool:
        return self.restart_check is None or self.restart_check.allows(epoch, position, self.voters)

    def _step_down(self, vote_state: VoteState, leader: str | None) -> None:
        """Becomes a follower in a newer epoch."""
        self.state = "follower"
        self.leader = leader
        self._votes_granted = set()
        self._election_at = self._now + self._random_timeout()
        self._after_save.clear()
        self._set_vote_state(vote_state)
        self.on_change()

    def _set_vote_state(self, vote_state: VoteState) -> None:
        if vote_state.epoch > self._vote_state.epoch and self.leader is None:
            self._leaderless_epochs += 1
        self._vote_state = vote_state
        if not self._saving:
            self._save_vote_state()

    def _save_vote_state(self) -> None:
        """Saves the vote state. Only one save runs at a time, so that an older state never replaces a newer one."""
        self._saving = True
        self._io.save(self._vote_state)

    def _when_saved(self, action: Callable[[], None]) -> None:
        if self._saved_vote_state == self._vote_state:
            action()
        else:
            self._after_save.append(action)

    def _random_timeout(self) -> int:
        if self._vote_state.epoch < 0 and self.voters[:1] == [self.node]:
            return FIRST_ELECTION_MS  # the cluster never had a leader, so there is none to wait for
        doublings = max(0, self._leaderless_epochs - 2)
        timeout = self._settings.timeout * min(1 << doublings, BACKOFF_MAX)
        return timeout + int(timeout * self._io.random() / 2)
