"""Decides which of a consumer's records a transaction may commit, and rewinds the consumer after an abort.

A program polls records, and writes their results in a *block*: the body of `with producer.transaction()`. The block
also commits the records' offsets. If it is aborted, the consumer's position is already behind these records. The next
block would commit a higher offset, and their results would be lost. So the consumer *rewinds*, and hands them out
(returns them) again.

A block can *name* the consumer in two ways. `producer.transaction(consumer, records)` names the records at its start.
`tx.commit_offsets(consumer)` names only offsets, usually at the block's end. A block that fails before that has named
no consumer, so it is only a guess whose records it has processed.

Every consumer with a group and `auto_commit=False` has a `TransactionInput`. It does no I/O, and reads no clock.

A record is *uncommitted* from when it is handed out until a commit that covers it is known to have succeeded. The
subscription keeps the offsets of these records. Exactly-once processing depends on two rules:

1. A block commits only a partition's first uncommitted records, without a gap. A block that names its records is
   checked record by record. `commit_offsets` names only offsets, so after a failed block it is admitted only where it
   cannot skip that block's input.
2. A rewind moves each partition to its first uncommitted record. The consumer does not rewind while a block that may
   commit its records is open, or while the outcome of such a block is unknown.

A `Claim` is one block's use of one consumer. `admit_records` or `admit_offsets` opens the claim, and `on_end` closes
it. In the table, a *call* is a poll or the next step of an iteration, and *the end* is that of `until_end`. The state
"suspect" means that a failed block may have had this consumer's records.

======== ========================================= ======== ===========================================================
state    on                                        next     effect
======== ========================================= ======== ===========================================================
reading  a block fails without naming the consumer suspect  reads on; `commit_offsets` must not skip the block's input
reading  a block that had its records is aborted   aborted  the records may be tried again in a new block
suspect  the same                                  aborted  the same
suspect  the end, if no block has ever committed   aborted  no later block would name the consumer
suspect  the block is repeated, or a call finds    reading
         nothing uncommitted
aborted  a call, while no claim is open            reading  rewinds
any      a block is left with an unknown outcome   doubtful no block is admitted, and no record is handed out
doubtful a call                                    asking   asks for the group's offsets, which wait for the outcome
asking   the answer                                aborted  records that turn out to be committed are not rewound
asking   no answer in time, or a refusal           doubtful a refusal is raised
======== ========================================= ======== ===========================================================
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import zip_longest
from typing import Literal, NamedTuple, NoReturn

from zbroker.base.log_limits import LogLimiter
from zbroker.client.consumer.consumer_settings import StartPosition
from zbroker.client.consumer.offset_committer import OffsetAndEpoch
from zbroker.client.consumer.subscription import SubscriptionState
from zbroker.client.logger import log
from zbroker.client.network.network_client import ReplyOrError
from zbroker.client.records import Record, TopicPartition
from zbroker.errors import InvalidRequest, TransactionAborted, UnknownGroup, ZBrokerError, clone_error
from zbroker.protocol import messages

Positions = dict[TopicPartition, OffsetAndEpoch]

ANY_PRODUCER = ""
REPEATS_MAX = 10
"""How often a hopeless step is repeated: a block that is refused for the same records, or a rewind at the end."""
_NAME_IT_FIRST = (
    "If the records are the input of transactions, run `with producer.transaction(consumer, []): pass` before the loop"
)


@dataclass(eq=False)
class Claim:
    """One block's use of one consumer."""

    transactional_id: str
    records: dict[TopicPartition, list[int]] | None = None
    """The offsets of the records that the block names, in order. None with `commit_offsets`."""
    timestamps: dict[tuple[str, int], dict[int, int]] = field(default_factory=dict)
    """Of these records, by partition and offset."""
    first_record: Record | None = None
    """The first of these records, as the program has passed it. A rewind hands out new objects."""
    positions: Positions = field(default_factory=dict)
    """What the transaction commits."""
    covers_all: bool = False
    """Whether the block means all records that were handed out: `commit_offsets(consumer)`."""
    uncommitted: int = 0
    """How many records were uncommitted when the block was admitted."""
    has_ended: bool = False

    @classmethod
    def of_records(cls, transactional_id: str, records: Sequence[Record]) -> Claim:
        """Returns the claim of a block that names its records, in any order."""
        offsets: dict[tuple[str, int], list[int]] = {}
        timestamps: dict[tuple[str, int], dict[int, int]] = {}
        for record in records:
            tp = record.topic, record.partition
            offsets.setdefault(tp, []).append(record.offset)
            timestamps.setdefault(tp, {})[record.offset] = record.timestamp
        in_order = {TopicPartition(*tp): sorted(found) for tp, found in offsets.items()}
        return cls(transactional_id, in_order, timestamps, first_record=next(iter(records), None))


class _FirstFailure(NamedTuple):
    """A failed block that probably had the consumer's records, although no block has named the consumer yet."""

    has_committed: Callable[[], bool]
    """Returns whether the producer has committed any block, which shows that it works without this consumer."""
    uncommitted: int


class TransactionInput:
    """Tracks the transactions that use one consumer's records, and when it has to rewind. Any thread may call.

    Args:
        ask_offsets: asks for the group's committed offsets, and passes the reply or the error to a function later.
        is_block_expected: returns whether the process has a transactional producer that has not begun a block yet.
            Until a block names the consumer, that is the only sign that its records may be meant for transactions.
    """

    def __init__(
        self,
        subscription: SubscriptionState,
        ask_offsets: Callable[[Callable[[ReplyOrError], None]], object],
        is_block_expected: Callable[[], bool] = lambda: False,
    ) -> None:
        self.state: Literal["reading", "suspect", "aborted", "doubtful", "asking"] = "reading"
        self.owner: object = None
        """The thread, or task, that made the consumer's last call."""
        self.is_waiting = False
        """Whether the last `before_hand_out` has found an outcome unknown, so that nothing may be handed out."""
        self.moved: set[TopicPartition] = set()
        """Rewound partitions. The caller of `before_hand_out` tells the fetcher, and removes them."""
        self._subscription = subscription
        subscription.tracks_uncommitted = True
        self._ask_offsets = ask_offsets
        self._is_block_expected = is_block_expected
        self._lock = threading.RLock()
        self._claims: set[Claim] = set()
        self._doubts: list[Claim] = []
        self._offsets_error: ZBrokerError | None = None
        """Why the group's offsets cannot be had; the next call raises it."""
        self._failures: dict[str, Literal["repeatable", "passed"]] = {}
        """By transactional id, whether the failed block can still be repeated, or the consumer has read on."""
        self._first_failure: _FirstFailure | None = None
        self._rewinds_at_end = 0
        self._sought: dict[TopicPartition, StartPosition] = {}
        """Where the application has moved partitions since the abort. They are not rewound."""
        self._plainly_committed: dict[TopicPartition, range] = {}
        """The records that `commit()` has covered since the partition's last transaction."""
        self._named_offsets: dict[str, list[Positions]] = {}
        """By transactional id, the explicit offsets of the last block that `admit_offsets` has admitted."""
        self._names_records = False
        self._refused_record: Record | None = None
        self._refusals = 0
        """How often in a row a block was refused that began with this very object, which the program has kept."""
        self._has_committed_ahead = False
        """Whether a block has committed all of several records, and no call has followed."""
        self._warnings = LogLimiter()

    # Blocks that name their records ---

    def admit_records(self, claim: Claim) -> None:
        """Opens a claim if, in each partition, its records are the first uncommitted records.

        Raises:
            TransactionAborted: an abort or a rebalance has outdated the records. The next `poll` repairs that.
            InvalidRequest: the program has left out a record, or repeats a record.
        """
        with self._lock:
            self._names_records = True
            self._check_records(claim)
            self._refusals = 0
            claim.uncommitted = self._subscription.count_uncommitted()
            self._claims.add(claim)

    def positions_of(self, claim: Claim, caller: object) -> Positions:
        """Returns the positions to commit for a claim's records, as its block ends. Raises as `admit_records` does."""
        assert claim.records is not None
        with self._lock:
            if self.owner == caller and self._subscription.count_uncommitted() > claim.uncommitted:
                raise InvalidRequest(
                    "the transaction is aborted, because its consumer has handed out records within the block, and "
                    "their results could be written twice: poll before the block, and pass all records to it"
                )
            self._check_records(claim)  # partitions may have gone meanwhile
            claim.positions = {
                tp: self._subscription.position_after(tp, offsets[-1]) for tp, offsets in claim.records.items()
            }
            return claim.positions

    def _check_records(self, claim: Claim) -> None:
        assert claim.records is not None
        subscription = self._subscription
        for tp, offsets in claim.records.items():
            place = f"{tp.topic}/{tp.partition}"
            is_outdated = offsets[0] < subscription.withdrawn_below.get(tp, 0)
            if any(tp in (other.records or other.positions) for other in self._claims if other is not claim):
                raise InvalidRequest(f"another open transaction has records of {place}: end that transaction first")
            if self._doubts:
                self._refuse(claim, "an earlier transaction may have committed these records or not", "input")
            mismatch = _find_mismatch(offsets, subscription.first_uncommitted(tp, len(offsets)), place)
            if mismatch and offsets[0] in self._plainly_committed.get(tp, ()):
                raise InvalidRequest(
                    f"consumer.commit() has committed offset {offsets[0]} of {place} without its results, so the "
                    "group does not get the record again. Remove that call, and rewind with `zbroker group reset`"
                )
            if subscription.get_owned(tp) is None:
                if is_outdated or subscription.get(tp) is not None:
                    self._refuse(claim, f"{place} is not assigned to this consumer any more", "not_owned")
                raise InvalidRequest(
                    f"this consumer has no uncommitted records of {place}, which is not assigned to it"
                )
            if is_outdated and (replaced := subscription.find_replaced(tp, claim.timestamps[tp])) is not None:
                self._refuse(claim, f"offset {replaced} of {place} now holds a different record", "input")
            if mismatch and (is_outdated or self.state == "aborted"):
                self._refuse(claim, mismatch, "input")
            if mismatch:
                raise InvalidRequest(
                    f"{mismatch}. Pass each record that the consumer hands out to exactly one committed transaction, "
                    "in the order of its partition, even if the record has no result"
                )

    def _refuse(self, claim: Claim, why: str, reason: str) -> NoReturn:
        """Raises `TransactionAborted`, or `InvalidRequest` to end a loop that repeats a hopeless block."""
        if claim.first_record is not self._refused_record:
            self._refused_record = claim.first_record
            self._refusals = 0
        self._refusals += 1
        if self._refusals > REPEATS_MAX:
            raise InvalidRequest(
                f"{why}. Repeating the block cannot succeed: discard the current records, and poll again"
            )
        raise TransactionAborted(f"{why}: discard the current records, and poll again", reason=reason)

    # Blocks that call `commit_offsets` ---

    def admit_offsets(self, claim: Claim, positions: Positions | None) -> bool:
        """Opens a claim, unless its offsets could skip the input of a failed block. Returns whether it did.

        Args:
            positions: the explicit offsets; None for all that was handed out.
        """
        with self._lock:
            named = self._named_offsets.setdefault(claim.transactional_id, [])
            ids = (claim.transactional_id, ANY_PRODUCER)
            failures = {self._failures[name] for name in ids if name in self._failures}
            # In an iteration, each record is a call. So without a call, the block has the same record.
            is_repeat = positions is None or positions in named or self._subscription.is_iterating
            if self._doubts or "passed" in failures:
                return False
            if is_repeat:
                for name in ids:
                    self._failures.pop(name, None)
                if self.state == "suspect" and not self._failures:
                    self._reset()
            elif failures and not self._covers_single_records(positions or {}):
                return False
            if claim not in self._claims:
                named.clear()
                claim.uncommitted = self._subscription.count_uncommitted()
            if positions is not None:
                named.append(positions)
            claim.covers_all = positions is None
            self._claims.add(claim)
            return True

    def _covers_single_records(self, positions: Positions) -> bool:
        """Returns whether each position covers at most one uncommitted record, so that it cannot skip another."""
        for tp, position in positions.items():
            second = self._subscription.first_uncommitted(tp, 2)[1:]
            if second and second[0] < position.offset:
                return False
        return True

    def check_offsets(self, claim: Claim) -> None:
        """Raises `InvalidRequest` if records were handed out after `commit_offsets(consumer)`, as its block ends."""
        if claim.covers_all and self._subscription.count_uncommitted(beyond=claim.positions):
            raise InvalidRequest(
                "the transaction is aborted, because its consumer has handed out records after commit_offsets, "
                "and their results could be written twice: call commit_offsets after the block's last poll"
            )

    # The ends of blocks ---

    def on_end(self, claim: Claim, outcome: str, *, has_results: bool) -> None:
        """Closes a claim, even a claim that was not admitted. Safe to repeat after Ctrl-C."""
        with self._lock:
            if claim.has_ended:
                return
            self._names_records |= claim.records is not None  # even if the block could not begin
            if outcome == "committed":
                self._subscription.on_committed(claim.positions)
                for tp in claim.positions:
                    self._plainly_committed.pop(tp, None)
                self._note_early_commit(claim, has_results=has_results)
            elif outcome == "unknown" and claim.positions:
                self._doubts.append(claim)
                self.state = "doubtful"
                self._subscription.interrupted = True
            else:
                self._on_failure(ANY_PRODUCER, rewinds=True)
            self._claims.discard(claim)
            claim.has_ended = True

    def _note_early_commit(self, claim: Claim, *, has_results: bool) -> None:
        """Warns of results whose input an earlier block has committed: a crash between the blocks would lose them."""
        if claim.covers_all and claim.uncommitted > 1:
            self._has_committed_ahead = True
        elif claim.covers_all and not claim.uncommitted and self._has_committed_ahead and has_results:
            self._warn_once(
                "a transaction has results of records whose offsets an earlier transaction has committed, so a crash "
                "between the two would lose these results. commit_offsets(consumer) covers the whole poll: name each "
                "block's records with producer.transaction(consumer, records)"
            )

    def on_unnamed_failure(
        self, transactional_id: str, has_committed: Callable[[], bool], whose: Literal["sole", "caller", "other"]
    ) -> None:
        """Notes that a block has failed that may have processed uncommitted records, without naming the consumer.

        Only a consumer that is surely the block's rewinds: another consumer's program still has its records.

        Args:
            has_committed: returns whether the block's producer has committed any block.
            whose: `"caller"` if the consumer belongs to the block's thread or task, which may use several producers;
                `"sole"` if it is also the only such consumer with uncommitted records.
        """
        with self._lock:
            name = transactional_id if whose == "other" else ANY_PRODUCER
            self._on_failure(name, rewinds=whose == "sole" and transactional_id in self._named_offsets)
            if whose == "sole" and self.state == "suspect":
                self._first_failure = _FirstFailure(has_committed, self._subscription.count_uncommitted())

    def _on_failure(self, transactional_id: str, *, rewinds: bool) -> None:
        self._failures.setdefault(transactional_id, "repeatable")
        if rewinds:
            self._sought.clear()
        if rewinds and not self._doubts:
            self.state = "aborted"
        elif self.state == "reading":
            self.state = "suspect"
        self._subscription.interrupted = True  # so that the next record of an iteration is a call, too

    # The consumer's calls ---

    @property
    def has_uncommitted(self) -> bool:
        """Whether any record is uncommitted."""
        return self._subscription.count_uncommitted() > 0

    @property
    def must_rewind(self) -> bool:
        """Whether the next call rewinds, or waits for an outcome."""
        return self.state in ("aborted", "doubtful", "asking")

    def before_hand_out(self, now: float) -> None:
        """Rewinds, asks for an outcome, or notes that the consumer reads on. Each call of the consumer does this."""
        self._has_committed_ahead = False
        if self.state == "reading":
            return
        with self._lock:
            self.is_waiting = bool(self._doubts)
            if self.state == "doubtful":
                self._ask_for_outcome()
            elif self.state == "aborted" and not self._claims:
                self._rewind(now)
            elif self.state == "suspect" and not self.has_uncommitted:
                self._reset()
            elif self.state != "asking":
                self._failures = dict.fromkeys(self._failures, "passed")
                self._sought.clear()

    def _ask_for_outcome(self) -> None:
        error = self._offsets_error
        if error is not None:
            self._offsets_error = None
            raise clone_error(error)
        self._ask_offsets(partial(self._on_offsets, self._doubts.copy()))
        self.state = "asking"

    def _on_offsets(self, claims: list[Claim], answer: ReplyOrError) -> None:
        """Settles unknown outcomes: a transaction is committed if the group has its offsets."""
        with self._lock:
            if not self._doubts:
                return
            if isinstance(answer, ZBrokerError) and not isinstance(answer, UnknownGroup):
                self._offsets_error = None if answer.retriable else answer
                self.state = "doubtful"
                return
            offsets = answer.offsets if isinstance(answer, messages.FetchOffsetsReply) else []
            committed = {(one.topic, one.partition): one.offset for one in offsets}
            for claim in claims:
                found = {tp: at for tp, at in claim.positions.items() if committed.get(tp) == at.offset}
                self._subscription.on_committed(found)
            self._doubts = [claim for claim in self._doubts if claim not in claims]
            self._failures[ANY_PRODUCER] = "passed"  # repeating a committed block would double its results
            self.state = "doubtful" if self._doubts else "aborted"

    def _rewind(self, now: float) -> None:
        subscription = self._subscription
        for tp in subscription.owned():
            first = subscription.first_uncommitted(tp, 1)
            if first and self._sought.get(tp) == "earliest":
                continue
            if first and tp in self._sought:
                log.warning(
                    "%s/%d was moved by seek after an aborted transaction, so its records from offset %d on are not "
                    "handed out again", *tp, first[0],
                )  # fmt: skip
            elif first:
                self.moved.add(tp)
                subscription.seek(tp, first[0], now, rewinds=True)
        subscription.withdraw_uncommitted()
        self._reset()

    def _reset(self) -> None:
        self._failures = {}
        self._first_failure = None
        self._sought.clear()
        self.state = "reading"

    def on_seek(self, tp: TopicPartition, start: StartPosition) -> None:
        """Notes that the application moves a partition, which overrides a rewind that is due.

        Raises:
            InvalidRequest: that would skip the input of a failed block that named its records.
        """
        with self._lock:
            if not self.must_rewind:
                return
            first = self._subscription.first_uncommitted(tp, 1)
            goes_back = start == "earliest" or (isinstance(start, int) and all(start <= one for one in first))
            if self._names_records and first and not goes_back:
                raise InvalidRequest(
                    f"a seek would skip offset {first[0]} of {tp.topic}/{tp.partition}, which no transaction has "
                    "committed. To skip a record, pass it to a transaction that sends nothing for it"
                )
            self._sought[tp] = start

    def _had_first_failure(self) -> bool:
        """Returns whether a producer's first blocks have failed, and nothing was handed out or committed since."""
        failure = self._first_failure
        if failure is None or failure.has_committed():
            return False
        return failure.uncommitted == self._subscription.count_uncommitted()

    @property
    def rewinds_at_end(self) -> bool:
        """Whether a consumer with `until_end` has to hand out records again before it has ended."""
        with self._lock:
            return self.state == "suspect" and self._rewinds_at_end < REPEATS_MAX and self._had_first_failure()

    def on_end_reached(self) -> bool:
        """Returns whether the consumer has to rewind, although it has handed out all records of `until_end`."""
        with self._lock:
            if not self.rewinds_at_end:
                return False
            self._rewinds_at_end += 1
            self.state = "aborted"
            return True

    def without_failed_input(self, positions: Mapping[TopicPartition, OffsetAndEpoch]) -> Positions:
        """Returns the positions that a plain `commit()` may commit: none after records that await a transaction."""
        with self._lock:
            is_suspect = self.state == "suspect"
            awaits_block = is_suspect and (bool(self._named_offsets) or self._had_first_failure())
            if not (self._names_records or self.must_rewind or awaits_block):
                if is_suspect and ANY_PRODUCER in self._failures:
                    self._warn_once(
                        "commit() covers records that an aborted transaction may have processed. If its results are "
                        "needed, name its input with producer.transaction(consumer, records)"
                    )
                elif self.has_uncommitted and self._is_block_expected():
                    self._warn_once(f"commit() covers records although no transaction has begun yet. {_NAME_IT_FIRST}")
                return dict(positions)
            kept = {tp: at for tp, at in positions.items() if not self._subscription.first_uncommitted(tp, 1)}
            if len(kept) < len(positions):
                self._warn_once(
                    "commit() leaves out records that no transaction has committed, so they will be processed again. "
                    "To skip records, commit them in a transaction that sends nothing"
                )
            return kept

    def on_plain_commit(self, positions: Positions) -> None:
        """Notes that `commit()` has succeeded."""
        with self._lock:
            for tp, position in positions.items():
                for first in self._subscription.first_uncommitted(tp, 1):
                    earlier = self._plainly_committed.get(tp)
                    self._plainly_committed[tp] = range(
                        min(first, earlier.start) if earlier else first, position.offset
                    )
            self._subscription.on_committed(positions)

    def on_close_at_end(self, *, may_raise: bool) -> None:
        """Reports records without a committed transaction, as a consumer with `until_end` closes at its end.

        Raises:
            InvalidRequest: its blocks name their records, and the program has read on to the end as if all were done.
        """
        count = self._subscription.count_uncommitted()
        if not count:
            return
        sentence = f"no transaction has committed {count} records that were handed out; the next run gets them"
        if count == 1:
            sentence = "no transaction has committed 1 record that was handed out; the next run gets it"
        if self._names_records and may_raise and not self._subscription.in_hand:
            raise InvalidRequest(
                f"{sentence}. Pass each record to a committed transaction, even a record without a result. The program "
                "may have filtered records, or caught an error between poll and the block"
            )
        if self._names_records or self._named_offsets or ANY_PRODUCER in self._failures:
            log.warning("%s", sentence)
        elif self._is_block_expected():
            log.warning("%s. %s", sentence, _NAME_IT_FIRST)

    def _warn_once(self, sentence: str) -> None:
        if self._warnings.admits(sentence):
            log.warning("%s", sentence)


def _find_mismatch(named: list[int], uncommitted: list[int], place: str) -> str:
    """Describes the first difference between a block's offsets and the first uncommitted offsets; empty if none."""
    if named == uncommitted:
        return ""
    found, expected = next(pair for pair in zip_longest(named, uncommitted) if pair[0] != pair[1])
    if named.count(found) > 1:
        return f"the transaction names offset {found} of {place} twice"
    if expected is not None and expected < found:
        return f"the transaction names offset {found} of {place}, but leaves out the uncommitted offset {expected}"
    return f"the transaction names offset {found} of {place}, which is committed already or was not handed out"
