"""One node's part in elections of the metadata quorum: its `Election`, its vote state on disk, and the voters.

This module connects the pure Raft rules in `Election` to a node. It loads and saves the node's vote, so that a restart
cannot make it vote twice in one epoch. It tells the election who the voters are, and whether this node may vote and
lead at present.

The voters are those in the newest record of this node's log, committed or not (Ongaro's dissertation, section 4.1). So
the node takes part in elections only once it has read its log. A voter is a node and its disk: messages from a voter's
node on another disk do not count (`VoterSet`).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

from zbroker.core.log.os_errors import LIMIT_ERRORS
from zbroker.core.log.storage import Completion, Storage
from zbroker.core.metadata.raft.election import Election, ElectionSettings
from zbroker.core.metadata.raft.restart_check import RestartCheck
from zbroker.core.metadata.raft.vote_state import NAME, LoadVoteState, SaveVoteState, VoteState
from zbroker.core.metadata.raft.voter_set import VoterSet
from zbroker.core.metadata.replace_node_hint import REPLACE_NODE
from zbroker.core.replication.high_watermark import is_majority
from zbroker.errors import DataFolderError, InvalidRequest, NotReady, ZBrokerError
from zbroker.protocol.peer_messages import TimeoutNow, VoteReply, VoteRequest


class Voter:
    """One node's part in elections. Nodes that are not voters have one too.

    Attributes:
        election: None until the log is read.
        is_active: whether the node takes part in elections: it has read its log, and is not stopping.
        is_loaded: whether the vote state was read from disk.
        initial_voters: the first voters of the cluster, as disk ids by node name. They count until the log names some.
        remaining_voters: after a quorum loss, the voters that continue, until the log names them; else empty.
        disk_usable: whether the disk can save votes.
        stopped_uncleanly: whether the disk may have lost writes that it had confirmed; set this before `start`.
    """

    def __init__(
        self,
        voter_set: VoterSet,
        *,
        folder: str,
        storage: Storage,
        send: Callable[[str, VoteRequest | VoteReply], None],
        random: Callable[[], float],
        log_position: Callable[[], tuple[int, int]],
        settings: ElectionSettings,
        on_change: Callable[[], None],
    ) -> None:
        """
        Args:
            folder: the folder of the vote state.
            log_position: returns the epoch of the last flushed record in the log, and the offset after it.
            on_change: called after every change of the epoch, its leader or this voter's role.
        """
        self.election: Election | None = None
        self.is_active = self.is_loaded = False
        self.initial_voters: Mapping[str, str] = {}
        self.remaining_voters: Mapping[str, str] = {}
        self.disk_usable = True
        self.stopped_uncleanly = False
        self.random = random
        self.log_position = log_position
        self._voter_set = voter_set
        self._folder = folder
        self._storage = storage
        self._send = send
        self._settings = settings
        self._on_change = on_change
        self._vote_state = VoteState()

    def open(self) -> None:
        """Reads the vote state."""
        self._storage.submit(LoadVoteState(owner=self._folder, lane="metadata"))

    def start(self, last_epoch: int, now: int) -> Election:
        """Begins to take part in elections, once the log is read.

        Args:
            last_epoch: the epoch of the last record in the log.

        Raises:
            DataFolderError: the file with the vote state is missing.
        """
        vote_state = self._vote_state
        if vote_state.epoch < 0 <= last_epoch:
            raise DataFolderError(
                f"{self._folder}/{NAME} is missing: this voter has voted, and does not know for whom; {REPLACE_NODE}"
            )
        if last_epoch > vote_state.epoch:
            vote_state = VoteState(last_epoch)  # this node followed a leader in that epoch without voting
        self.is_active = True
        self.election = Election(
            self._voter_set.node, (), vote_state, self, self._settings, on_change=self._on_change, now=now,
            disk_id=self._voter_set.disk_id,
        )  # fmt: skip
        if self.stopped_uncleanly and vote_state.epoch >= 0:
            self.election.restart_check = RestartCheck(self._voter_set.node)
        return self.election

    def update_voters(self, logged: Mapping[str, str], *, may_stand: bool, now: int) -> bool:
        """Updates the voters. Returns whether they have changed.

        Args:
            logged: the voters in the log; empty if it names none.
            may_stand: whether the log is complete, so that this node may vote and lead.
        """
        voter_set = self._voter_set
        before, voter_set.voters = voter_set.voters, self.remaining_voters or logged or self.initial_voters
        if self.election is not None:
            able = may_stand and self.disk_usable
            self.election.set_voters(
                sorted(voter_set.voters), may_lead=voter_set.may_lead and able, may_vote=voter_set.may_vote and able,
                now=now,
            )  # fmt: skip
        return voter_set.voters != before

    def check_quorum_loss(self, answering: Collection[str]) -> dict[str, str]:
        """The voters that would continue if the silent ones were given up, as disk ids by node name.

        Args:
            answering: as for `VoterSet.reachable`.

        Raises:
            NotReady: this node is not a voter, or has not read its log yet.
            InvalidRequest: there is a leader that answers, or a majority that can elect one.
        """
        voter_set = self._voter_set
        leader = None if self.election is None else self.election.leader
        if leader == voter_set.node or leader in answering:
            raise InvalidRequest(f"{leader} is the controller: no voter has to be given up")
        if not self.is_active or not voter_set.may_lead:
            raise NotReady(f"{voter_set.node} has no vote with the disk that it is on; ask a node that has")
        reachable = voter_set.reachable(answering)
        if is_majority(reachable, voter_set.voters):
            raise InvalidRequest(
                f"a majority of the voters answers ({', '.join(sorted(reachable))}), and elects a controller by "
                "itself; if one of them has just stopped, ask again in a few seconds"
            )
        return reachable

    def resign(self, now: int) -> None:
        """Steps down if this node leads, so that another voter can lead."""
        if self.election is not None and self.is_active:
            self.election.on_quorum_lost(now)

    # Messages and events ---

    def on_vote_request(self, sender: str, request: VoteRequest, now: int) -> None:
        """A candidate asks for this node's vote."""
        disk = self._voter_set.disk_of(sender)
        if self.election is not None and self.is_active and disk is not None:
            self.election.on_vote_request(sender, request, now, disk)

    def on_vote(self, sender: str, vote: VoteReply, now: int) -> None:
        """A node has answered a request for its vote."""
        if self.election is not None and self.is_active and self._voter_set.is_voter(sender):
            self.election.on_vote(sender, vote, now)

    def on_timeout_now(self, sender: str, message: TimeoutNow, now: int) -> None:
        """The leader asks this node to take over the leadership."""
        if self.election is not None and self.is_active:
            self.election.on_timeout_now(sender, message.epoch, now)

    def on_connection_refused(self, node: str, now: int) -> None:
        """A node's port refuses connections, so its process has ended."""
        if self.election is not None:
            self.election.on_connection_refused(node, now)

    def on_node_back(self, node: str) -> None:
        """A node answers again."""
        if self.election is not None:
            self.election.on_node_back(node)

    def on_event(self, completion: Completion) -> OSError | ZBrokerError | None:
        """The vote state was read or saved. Returns the error if the node cannot continue."""
        error = completion.error
        if self.election is None:
            self.is_loaded = error is None
            self._vote_state = completion.result or self._vote_state
        elif isinstance(error, LIMIT_ERRORS):
            self.election.on_save_failed()
            return None
        elif error is None:
            self.election.on_saved(completion.result)
        return error

    # What the election needs: `ElectionIO` ---

    def send(self, node: str, message: VoteRequest | VoteReply) -> None:
        """Sends a message. A node that is on another disk than the voter's is not asked for its vote."""
        if not isinstance(message, VoteRequest) or self._voter_set.is_voter(node):
            self._send(node, message)

    def save(self, vote_state: VoteState) -> None:
        """Saves the vote state, in the order of its changes."""
        self._storage.submit(SaveVoteState(owner=self._folder, lane="metadata", vote_state=vote_state))
