"""Defines what all parts of a bridge share: the state of one run, its exceptions, and the interface of sinks.

A bridge moves messages from a *source* to a *sink*, and at least one of the two is a topic. The code calls its
`BridgeRun` the *job*. The job has the settings, counts what was delivered, dropped or set aside, limits repeated
warnings, and says when to stop. The exceptions decide what happens after a failure: `Away` means wait and try again,
and `BridgeError` ends the run.

A sink is *done with* a record once the record need not be offered again: it was delivered, set aside or dropped. The
bridge commits no offset beyond a record that the sink is not done with.
"""

from __future__ import annotations

import contextlib
import threading
from abc import ABC, abstractmethod
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from math import inf
from time import monotonic
from typing import TYPE_CHECKING, Literal, TypeVar

from zbroker.base.log_limits import USUAL_GAP_S, LogLimiter
from zbroker.base.wait_reasons import UNKNOWN, Reason
from zbroker.client.key_tally import KeyTally
from zbroker.client.lasting_warning import LastingWarning, RecurringWarning, grace_for
from zbroker.data.bridge.reasons import cluster_reason, place_of
from zbroker.data.bridge.settings import BridgeSettings
from zbroker.data.bridge.speed.pacing import Pace
from zbroker.data.bridge.waits import Waits
from zbroker.errors import UnknownPartition, UnknownTopic, ZBrokerError
from zbroker.formats.values import escaped_text

if TYPE_CHECKING:
    from zbroker.client.records import Record, TopicPartition
    from zbroker.protocol.messages import Erasure, Topic

T = TypeVar("T")

TICK_S = 0.05
"""The longest that one step waits. Between steps, a bridge sees whether it is to stop."""
RETRY_S = 0.5
WAITING_REPORT_S = 30.0
"""The least seconds between two warnings about the same subject."""
DROP_REPORT_S = 1.0
KEY_BYTES_SHOWN = 60


class BridgeError(ZBrokerError):
    """The bridge cannot go on; the sentence says what to do."""


class CannotFollow(BridgeError):
    """The sink cannot be kept equal to its topic, so the bridge stops. The sentence names the way on."""


class NotFollowed(Exception):
    """The sink cannot apply an erasure now. The bridge goes on copying, tries again, and `cluster status` says why."""


class Away(Exception):
    """The other side cannot be used now. The bridge says so, waits, and tries again."""

    def __init__(self, sentence: str, reason: Reason = UNKNOWN) -> None:
        super().__init__(sentence)
        self.reason = reason


class NeedsRepair(Away):
    """The cause does not pass by itself, such as a full disk. The bridge warns at once."""


class HeldBack(Away):
    """An open transaction holds the next records back. The bridge tries again, but neither end is at fault."""


class Stopped(Exception):
    """The bridge has been asked to stop, and has no more time to wait."""


class PositionsMoved(Exception):
    """A sink's own positions are not where this bridge left them. It has to ask `Sink.starts` again."""


class BridgeRun:
    """One run of a bridge: its settings, its counts, and whether it is to stop.

    Attributes:
        name: its name in a file of bridges, or that of its service; empty if it has none.
        pace: the clock of `--speed`, from `paces_of`. Other bridges may share it.
        failed_bridges: why bridges of its file have failed, by name. They all share this dict.
        is_watched: whether a node asks for its waits.
        is_ready: whether the bridge may hold messages, and so needs time to stop.
        messages: how many have reached the sink.
        dropped: how many never will. `note_dropped` counts them.
        overrun_seconds: for how long the bridge has left a publisher's messages unread. It cannot count those drops.
        last_drop: the monotonic time and the cause of the last drop or overrun.
        set_aside: how many have gone to each topic for errors. `last_error` says why the last one has.
        last_key: the key of that message, as text.
        left_out: says which rows of a view the table lacks; empty once it has them all. None if it has lacked none.
        tally: the keys of the messages that have reached a table or a topic, and of those that did not fit it.
        unfinished: what was still on its way when the bridge ended; empty if nothing was.
        diverged_at: by source partition, the offset from which its leader epochs say that it was rewritten. It is kept
            until the sink has got a record of the new history.
        skipped: the unreadable offsets that count as dropped, with their partitions.
        deadline: the monotonic time by which a bridge that stops has to be done. Progress moves it.
    """

    def __init__(self, settings: BridgeSettings, say: Callable[[str], None], warn: Callable[[str], None]) -> None:
        self.settings = settings
        self.say = say
        self.warn = warn
        self.name = ""
        self.pace: Pace | None = None
        self.failed_bridges: dict[str, str] = {}
        self.is_watched = False
        self.is_ready = False
        self.messages = 0
        self.dropped = 0
        self.overrun_seconds = 0
        self.last_drop = (-inf, "")
        self.set_aside: Counter[str] = Counter()
        self.last_error = ""
        self.last_key = ""
        self.left_out: str | None = None
        self.tally = KeyTally()
        self.unfinished = ""
        self.diverged_at: dict[tuple[str, int], int] = {}
        self.skipped: set[tuple[TopicPartition, range]] = set()
        self.deadline = inf
        self.waits = Waits(settings.timeout)
        self.stopping = threading.Event()
        self._has_said_ready = False
        self._overrun_at = -inf
        self._warnings: defaultdict[float, LogLimiter] = defaultdict(LogLimiter)
        """By period, so that hourly warnings about countless columns leave room for the urgent ones."""
        self._outages: dict[str, tuple[float, LastingWarning]] = {}
        """By subject, the time of the last failure, and the lines of its outage."""
        self._removals = RecurringWarning(inform=self._inform, warn=warn)

    def successor(self) -> BridgeRun:
        """Returns the next run of a bridge that has failed. It goes on with this run's counts."""
        job = BridgeRun(self.settings, self.say, self.warn)
        job.name = self.name
        job.pace = None if self.settings.speed is None else Pace(self.settings.speed)
        job.failed_bridges = self.failed_bridges
        job.is_watched = self.is_watched
        job.messages = self.messages
        job.dropped = self.dropped
        job.overrun_seconds = self.overrun_seconds
        job.last_drop = self.last_drop
        job.skipped = self.skipped
        return job

    def stop(self) -> None:
        """Has the bridge end within its timeout. For any thread."""
        self.deadline = min(self.deadline, monotonic() + self.settings.timeout)
        self.stopping.set()

    def note_progress(self, moved_at: float) -> None:
        """Lets the timeout of a bridge that stops count from the monotonic time at which data last moved."""
        self.deadline = max(self.deadline, moved_at + self.settings.timeout)

    @property
    def time_left(self) -> float:
        """Seconds until the deadline; the whole timeout while there is none."""
        return max(0.0, min(self.deadline - monotonic(), self.settings.timeout))

    def ready(self) -> None:
        """Says, once, that the checks of the start are over."""
        self.is_ready = True
        if not self._has_said_ready:
            self._has_said_ready = True
            self.say(f"bridge ready: {self.settings.source} -> {self.settings.sink}")

    def warn_seldom(self, subject: str, sentence: str, every: float = WAITING_REPORT_S) -> None:
        """Warns, unless there was a warning about the same subject in the last `every` seconds."""
        if self._warnings[every].admits(subject, monotonic(), every):
            self.warn(sentence)

    def note_waiting(self, subject: str, sentence: str, grace_s: float = USUAL_GAP_S, reason: Reason = UNKNOWN) -> None:
        """Notes that the bridge cannot work now, for its log and its node. Call it for as long as that lasts.

        It becomes a warning after `grace_s`, even if other messages move between the failures.
        """
        now = monotonic()
        began_at = self.waits.on_failure(subject, sentence, now, self.messages, reason)
        failed_at, outage = self._outages.get(subject, (-inf, None))
        if outage is None or began_at > failed_at + self.waits.gap_max:
            outage = LastingWarning(inform=self._inform, warn=self.warn)
        self._outages[subject] = (now, outage)
        outage.note(sentence, now, began_at, grace_s=grace_s)

    def note_working(self, subject: str) -> None:
        """Ends a wait of `note_waiting`, and says so if the wait was logged."""
        self.waits.on_success(subject)
        if subject in self._outages:
            _, outage = self._outages[subject]
            outage.end("the bridge works again", monotonic())

    def note_removed(self) -> None:
        """Tells that the group has removed the bridge."""
        sentence = "the group has removed this bridge, which it had not heard from in time; it joins again"
        self._removals.note(sentence, monotonic())

    def _inform(self, sentence: str) -> None:
        self.say(f"{self.name}: {sentence}" if self.name else sentence)

    @contextlib.contextmanager
    def calling(self, end: Literal["source", "sink"]) -> Iterator[None]:
        """Counts the time in the block as a wait, since a call of a database or a file system may never return."""
        place = place_of(self.settings.source if end == "source" else self.settings.sink)
        hanging = f"a call to the bridge's {end} has not returned"
        self.waits.on_due("away", hanging, monotonic(), Reason("no_answer", place))
        try:
            yield
        except HeldBack:
            raise
        except Away as error:
            self.waits.on_failure("away", str(error), monotonic(), self.messages, error.reason)
            raise
        finally:
            self.waits.on_done("away")

    def note_call_progress(self) -> None:
        """Notes that a long block of `calling` is slow, but does not hang."""
        self.waits.on_progress("away", monotonic())

    def drop(self, reason: str) -> None:
        """Counts a message that cannot be delivered, and warns."""
        self.note_dropped(1, reason)
        self.warn_seldom("drop", f"dropped a message ({self.dropped} so far): {reason}", DROP_REPORT_S)

    def note_dropped(self, count: int, cause: str) -> None:
        """Counts messages that cannot be delivered, for the exit status and the cluster's findings."""
        if count:
            self.last_drop = (monotonic(), cause)
            self.dropped += count

    def note_overrun(self, cause: str) -> None:
        """Notes and warns that a publisher may be dropping messages. Call it for as long as that lasts."""
        now = monotonic()
        self.last_drop = (now, cause)
        if now >= self._overrun_at + 1:
            self._overrun_at = now
            self.overrun_seconds += 1
        self.warn_seldom("full", cause)

    def note_set_aside(self, topic: str, count: int, what: str, reason: str, key: bytes | None) -> None:
        """Counts messages that go to a topic for errors. `what`, `reason` and `key` are of the last of them."""
        self.last_error = reason
        self.last_key = escaped_text((key or b"(none)")[:KEY_BYTES_SHOWN])
        self.set_aside[topic] += count
        self.warn_seldom("misfit", f"{what} went to {topic!r}: {reason}")

    def wait_out(self, error: Away | ZBrokerError, subject: str = "away") -> None:
        """Pauses after an error that may pass, and raises any other. `subject` is as for `warn_seldom`."""
        if isinstance(error, ZBrokerError) and (
            not error.retriable or isinstance(error, UnknownTopic | UnknownPartition)
        ):
            raise error
        sentence = f"{str(error).rstrip('.')}; the bridge keeps trying"
        if isinstance(error, HeldBack):
            self.warn_seldom(subject, sentence)
        elif isinstance(error, ZBrokerError):
            self.note_waiting(subject, sentence, grace_for(error), cluster_reason(error))
        else:
            self.note_waiting(subject, sentence, 0 if isinstance(error, NeedsRepair) else USUAL_GAP_S, error.reason)
        self.stopping.wait(RETRY_S)

    def persist(self, attempt: Callable[[], T], subject: str = "away") -> T:
        """Tries until the other side is there. Raises `Stopped` if the bridge is stopped first."""
        while not self.stopping.is_set():
            try:
                result = attempt()
            except (Away, ZBrokerError) as error:
                self.wait_out(error, subject)
            else:
                self.note_working(subject)
                return result
        raise Stopped


class Sink(ABC):
    """Delivers the records of a `TopicReader`."""

    in_flight = 0
    """How many of the first records of the last `write` are sent and not confirmed. The next one begins with them."""
    keeps_positions = False
    """Whether the sink itself knows which records it has: see `starts`."""
    write_interval_s = 0.0
    """How far apart the writes of a steady stream are to be: see `outbound.gathering`."""

    @abstractmethod
    def open(self, topics: Sequence[str]) -> None:
        """Checks the other side, given the source topics that exist now. May raise `Away`."""

    def starts(self, partitions: Sequence[TopicPartition]) -> Mapping[TopicPartition, int | Literal["earliest"]]:
        """Where to go on in partitions that the bridge has just got. Those left out go on at the group's position."""
        raise NotImplementedError

    @abstractmethod
    def write(self, records: Sequence[Record]) -> int:
        """Delivers records, and returns how many of the first ones are done with. It is called again with the rest.

        While the other side takes nothing, it returns 0 after about a tick, or raises `Away`.
        """

    @property
    def moved_at(self) -> float:
        """The monotonic time at which data last moved towards the other side, if that is known."""
        return -inf

    @property
    def refusal(self) -> str:
        """Why the other side turns down what is sent, if it does. Data that moves is no progress then."""
        return ""

    @property
    def has_reader(self) -> bool:
        """Whether the other side is there to take records, however slowly. A replay's clock runs only then."""
        return True

    def on_caught_up(self) -> None:  # noqa: B027
        """Takes note that the sink has got all records that the source has now."""

    def on_source_rewritten(self) -> None:  # noqa: B027
        """Takes note that the source may no longer have records that the sink has got."""

    def on_records_erased(self) -> None:  # noqa: B027
        """Takes note that a source topic has a new erasure. The first call may be for an old erasure."""

    def idle(self) -> None:  # noqa: B027
        """Looks after the connection while there is nothing to write. Does not wait."""

    @abstractmethod
    def close(self) -> bool:
        """Frees everything by the job's deadline. False if records that were done with may not have left."""


class CopySink(Sink):
    """A sink that is kept equal to its topics; see `outbound.following`."""

    keeps_positions = True
    kind: str
    """As in `zbroker.protocol.copies`."""

    @abstractmethod
    def follow(self, topic: Topic, noted: Mapping[int, str]) -> None:
        """Removes what it has of the erased records in some partitions. It is called after each `starts`.

        Args:
            noted: by partition, the id of the last applied erasure, as it was committed with the group's offsets.

        Raises:
            NotFollowed, CannotFollow: some erased records stay.
        """

    def follow_compaction(self, topic: Topic, partition: int, compaction: Erasure) -> None:
        """Takes note that it has got all tombstones that a partition had when a compaction was requested."""

    def copy_id(self, topic: str) -> str:  # noqa: ARG002
        """Returns an id that changes when the sink is replaced. The erasures are then applied again.

        It is empty for a table, which stores its applied erasures itself.
        """
        return ""

    def proof(self, tp: TopicPartition) -> str | None:  # noqa: ARG002
        """Returns the text of a mirror's `OwnPrefix` for the group to store, or None to keep the stored text."""
        return None
