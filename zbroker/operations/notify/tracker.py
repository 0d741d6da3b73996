"""Decides which problems `zbroker notify` has yet to report to one URL, and when. Pure.

People should hear once that a problem has begun, and once that it has ended, but not of every short hiccup. So a
problem is reported only after it has been present for `after_s` in all, and its end only after it has been absent for
as long without a break. A silent key has waited for its own limit already, and is reported at once. While an
observation does not *cover* a problem, which means that it could not have seen it, neither time counts.

There is no queue of messages. The tracker compares the problems with the *ledger*, which has the last report of each
problem to the URL. The difference is the *news*, which makes the next message. A report enters the ledger only once it
is delivered, so a failed delivery needs no handling here. Several processes of the command, its *copies*, may run at
once. They share the ledger (`merge`), in which the entry with the higher serial number wins.

A *consequence* is a problem that another one explains, such as a partition without a leader on a node that is down. It
is named in the message about its cause, and gets no entry in the ledger. Its time counts only while its cause is not
news itself, so a consequence that outlasts its cause becomes a problem of its own.

Copies also use the ledger for two signals. These entries are never open, so nothing is sent for them:

- Copies may have different options, so a copy cannot end a topic's problem just because it does not watch the topic.
  While such a problem is open, the copies that watch the topic keep renewing an entry named by `watch_id`. If none
  does, the option was removed.
- A problem of `LOCAL_CODES`, such as an unreachable node, may exist for only one copy. That copy renews an entry at
  each merge, so that no other copy ends the problem.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Literal, NamedTuple

from zbroker.operations.notify.problems import (
    LOCAL_CODES,
    SILENT,
    UNAVAILABLE,
    WATCHED_CODES,
    WHOLE_TOPIC,
    Observation,
    Problem,
    ProblemId,
    watch_id,
)

FLAP_FACTOR = 30
"""A problem flaps if it returns within so many times `after_s` of its end. It then has to be gone for as long."""
GROWTH_FACTOR = 15
"""Further dead or lost jobs of a queue are reported at most once in so many times `after_s`."""
CONSEQUENCE_FACTOR = 2
"""A consequence waits for so many times `after_s` for its cause to become news, since the cause may show later."""
LATE_FACTOR = 5
"""A consequence that begins so many times `after_s` later than its cause is news: things have got worse."""
ENDED_KEPT = 1000
"""Ended problems that the ledger keeps, so that a copy which is behind does not tell them again."""
SENTENCE_KEPT = 300
RENEW_WATCH_S = 600.0
UNWATCHED_S = 3600.0
"""A topic's problems are closed once no copy has renewed its watch for this long."""
MERGE_GAP_MAX_S = 60.0
"""The most that the time between two merges counts, since nobody can renew a watch during an outage."""
LOCAL_HOLD_MIN_S = 15.0
"""The time that another copy gets to show that it still has a problem."""
_SIGHTED = "sighted"


class Entry(NamedTuple):
    """The last message about a problem. A later entry has a larger `serial`. The other fields are for open problems.

    Attributes:
        sentence: the beginning of the problem's sentence.
        since: when the problem began, for people.
        reported_at: the Unix time of the message; None if that was not stored.
        failed_jobs, refused_key: as in `Problem`. Version 0.28 has stored neither.
    """

    serial: int
    is_open: bool
    sentence: str = ""
    since: str = ""
    reported_at: int | None = None
    failed_jobs: int = 0
    refused_key: str = ""


Ledger = dict[ProblemId, Entry]


class News(NamedTuple):
    """Something to tell. A problem is `missed` if it has ended before its beginning could be delivered.

    Attributes:
        hold_s: for how long the problem has to be absent before its end is reported.
    """

    kind: Literal["began", "flaps", "grew", "lasts", "unknown", "ended", "missed", "unwatched"]
    name: ProblemId
    problem: Problem
    since: str = ""
    consequences: tuple[Problem, ...] = ()
    hold_s: float = 0.0

    @property
    def is_open(self) -> bool:
        """Whether the problem has not ended. `lasts` and `unknown` are reminders."""
        return self.kind in ("began", "flaps", "grew", "lasts", "unknown")


@dataclass
class _Episode:
    """A problem from its first sighting until its end is reported. Short absences do not end it.

    Attributes:
        wait_s: for how long in all it has to be present before it is reported.
        hold_s: for how long without a break it has to be absent before its end is reported.
        is_present: at the last observation; None if that did not cover it.
        is_retired: whether it was last absent only because its subject is no longer watched.
        since: when it began, for people; empty if that is not known.
        reported_at: when this copy last reported it, or learned that it was reported.
        consequences: the problems that it explained when it was last present.
        is_late: whether it began long after its cause; None until it has had a cause.
        reported_before_start: the Unix time of the last message, if that was before this copy's start.
        worse_s: for how long it has been unhealthy after a warning; None if it was no warning since the last message.
        was_reported_unhealthy: whether the last message has called it unhealthy, or may have.
        reported_keys: the unreadable keys that messages have named.
        reported_jobs: the dead or lost jobs that the last message counted, or fewer if some have been removed since.
        bare_sentence: the last message's sentence, if its entry has neither a count of jobs nor a key.
    """

    problem: Problem
    wait_s: float
    hold_s: float
    flaps: bool
    is_present: bool | None = None
    present_s: float = 0.0
    absent_s: float = 0.0
    has_lasted: bool = False
    is_over: bool = False
    is_retired: bool = False
    since: str = ""
    reported_at: float = 0.0
    reported_before_start: int | None = None
    worse_s: float | None = None
    was_reported_unhealthy: bool = True
    reported_keys: frozenset[str] = frozenset()
    reported_jobs: int = 0
    bare_sentence: str | None = None
    consequences: tuple[Problem, ...] = ()
    is_late: bool | None = None

    def on_present(self, problem: Problem, elapsed_s: float) -> None:
        if self.is_present:
            self.present_s += elapsed_s
        if not problem.unhealthy:
            self.worse_s = 0.0
        elif self.worse_s is not None and self.is_present and self.problem.unhealthy:
            self.worse_s += elapsed_s
        self.problem = problem
        self.recognize_reported()
        if problem.failed_jobs:  # a node of 0.28 states no count, which does not mean that jobs were removed
            self.reported_jobs = min(self.reported_jobs, problem.failed_jobs)
        self.is_present = True
        self.absent_s = 0.0
        self.is_over = False
        self.consequences = ()

    def recognize_reported(self) -> None:
        """Counts the problem's jobs and key as reported if the last message had the same sentence without them.

        That message was made by version 0.28, or from a finding of such a node. If the sentence has changed since,
        the problem may have grown unseen, so it is reported once more.
        """
        problem = self.problem
        if (problem.failed_jobs or problem.refused_key) and problem.sentence[:SENTENCE_KEPT] == self.bare_sentence:
            self.reported_jobs = problem.failed_jobs
            self.reported_keys |= {problem.refused_key}
            self.bare_sentence = None

    @property
    def has_more_failures(self) -> bool:
        """Whether the problem has more failed jobs than were reported, or a key that no message has named."""
        key = self.problem.refused_key
        return self.problem.failed_jobs > self.reported_jobs or (bool(key) and key not in self.reported_keys)

    @property
    def has_turned_unhealthy(self) -> bool:
        """Whether a warning has become unhealthy, and has stayed so for as long as a new problem has to."""
        return self.problem.unhealthy and self.worse_s is not None and self.worse_s >= self.wait_s

    def note_lasting(self, factor: int = 1) -> None:
        self.has_lasted = self.has_lasted or self.present_s >= factor * self.wait_s

    def follow(self, cause: _Episode, *, is_equal: bool) -> None:
        """Becomes a part of a present cause's news, unless it is news of its own."""
        if self.is_late is None:
            self.is_late = not is_equal and cause.present_s > LATE_FACTOR * cause.wait_s
        if cause.has_lasted and not (self.has_lasted or self.is_late):
            self.present_s = 0.0
            cause.consequences += (self.problem,)
        else:
            self.note_lasting(1 if self.is_late else CONSEQUENCE_FACTOR)

    def on_absent(self, elapsed_s: float) -> None:
        if self.is_present is False:
            self.absent_s += elapsed_s
        self.is_present = False
        self.is_over = self.absent_s >= self.hold_s


class ProblemTracker:
    """The problems and the ledger of one URL. Times are monotonic seconds.

    Args:
        watches: the `watch_id` of everything that this copy's options watch.
        remind_s: after how long an open problem is reported again.
    """

    def __init__(self, after_s: float, watches: Collection[ProblemId], remind_s: float | None = None) -> None:
        self.ledger: Ledger = {}
        self._after_s = after_s
        self._remind_s = remind_s
        self._now = 0.0
        self._unix_time = 0
        self._was_covered: Callable[[ProblemId], bool] = lambda _name: False
        self._episodes: dict[ProblemId, _Episode] = {}
        self._ended_at: dict[ProblemId, float] = {}
        self._unsaved: set[ProblemId] = set()
        self._has_merged = False
        self._merged_at = 0.0
        self._watches = watches
        self._watch_ages_s: dict[ProblemId, float] = {}
        """The time since each watch with open problems was renewed."""

    @property
    def is_saved(self) -> bool:
        """Whether the shared ledger has all that this copy has reported."""
        return not self._unsaved

    @property
    def has_outage(self) -> bool:
        """Whether the cluster is unavailable, and has been for long enough to tell."""
        episode = self._episodes.get(UNAVAILABLE)
        return episode is not None and episode.has_lasted and bool(episode.is_present)

    def tracks_any(self, codes: Collection[str]) -> bool:
        """Returns whether a problem with one of the codes has been seen, and its end has not been reported."""
        return any(name.code in codes for name in self._episodes)

    def observe(self, observation: Observation, now: float, local_time: datetime) -> None:
        """Takes the problems of this moment. Call it before the first `merge`."""
        self._unix_time = int(local_time.timestamp())
        elapsed_s = now - self._now
        self._now = now
        forget_before = now - FLAP_FACTOR * self._after_s
        self._ended_at = {name: at for name, at in self._ended_at.items() if at > forget_before}
        for name, problem in observation.problems.items():
            if name.key == WHOLE_TOPIC and any(other[:2] == name[:2] and other != name for other in self._episodes):
                continue  # the topic's silent keys are known from before a restart
            episode = self._episode(name, problem)
            episode.on_present(problem, elapsed_s)
            if not episode.since:
                episode.since = f"{local_time - timedelta(seconds=problem.age_s):%Y-%m-%d %H:%M:%S %Z}"
                if not (problem.is_age_known or self._was_covered(name)):
                    episode.since += " or earlier"
        self._judge_durations(observation.problems)
        self._was_covered = observation.covers
        for name, episode in list(self._episodes.items()):
            if name in observation.problems:
                continue
            if observation.covers(name):
                episode.on_absent(elapsed_s)
                episode.is_retired = name in observation.retired
            else:
                episode.is_present = None
            if episode.is_over and not episode.has_lasted:
                del self._episodes[name]

    def _judge_durations(self, problems: Mapping[ProblemId, Problem]) -> None:
        """Decides which present problems have lasted long enough to be news, and gives each cause its consequences."""
        groups: dict[ProblemId, list[ProblemId]] = {}
        for name, problem in problems.items():
            if name in self._episodes:
                groups.setdefault(problem.cause or name, []).append(name)
        for cause_name, names in groups.items():
            equals = [self._episodes[name] for name in sorted({cause_name, *names}) if name.code == cause_name.code]
            cause = _choose_cause(equals)
            for name in names:
                if self._episodes[name] is not cause:
                    self._episodes[name].follow(cause, is_equal=name.code == cause_name.code)

    def news(self) -> list[News]:
        """Returns what the URL has yet to hear."""
        return [news for name, episode in self._episodes.items() if (news := self._news_of(name, episode))]

    def _news_of(self, name: ProblemId, episode: _Episode) -> News | None:
        facts = (name, episode.problem, episode.since, episode.consequences, episode.hold_s)
        is_reported = name in self.ledger and self.ledger[name].is_open
        if episode.is_over:
            if episode.is_present is None:
                return None  # it may have returned unseen
            if episode.is_retired:
                return News("unwatched", *facts)
            return News("ended" if is_reported else "missed", *facts)
        if episode.is_present is False or not episode.has_lasted:
            return None
        if not is_reported:
            if episode.is_present is None:
                return None  # it may have ended unseen
            return News("flaps" if episode.flaps else "began", *facts)
        if self._watch_ages_s.get(watch_id(name.code, name.subject), 0.0) >= UNWATCHED_S:
            return News("unwatched", *facts)
        if self._has_grown(episode):
            return News("grew", *facts)
        if self._needs_reminder(episode):
            return News("lasts" if episode.is_present else "unknown", *facts)
        return None

    def _has_grown(self, episode: _Episode) -> bool:
        if not (episode.is_present and (episode.has_more_failures or episode.has_turned_unhealthy)):
            return False
        if episode.has_turned_unhealthy and not episode.was_reported_unhealthy:
            return True  # one device's warning must not hide an outage
        return self._time_since_reported(episode) >= GROWTH_FACTOR * self._after_s

    def _needs_reminder(self, episode: _Episode) -> bool:
        if self._remind_s is None or (self.has_outage and not episode.is_present):
            return False  # a copy that is cut off does not know what the others have resolved
        return self._time_since_reported(episode) >= self._remind_s

    def _time_since_reported(self, episode: _Episode) -> float:
        waited_s = self._now - episode.reported_at
        if episode.is_present and episode.reported_before_start is not None:
            waited_s = max(waited_s, self._unix_time - episode.reported_before_start)
        return waited_s

    def on_delivered(self, news: Iterable[News]) -> None:
        """Enters the news that a message has named in the ledger."""
        serial = self._next_serial()
        for item in news:
            name = item.name
            entry = Entry(serial, is_open=False)
            if item.is_open:
                problem = item.problem
                sentence = problem.sentence[:SENTENCE_KEPT]
                entry = Entry(
                    serial, True, sentence, item.since, self._unix_time, problem.failed_jobs, problem.refused_key
                )
            self._enter(name, entry)
            self._unsaved.add(name)
        ended = [name for name, entry in self.ledger.items() if not entry.is_open]
        ended.sort(key=lambda name: self.ledger[name].serial)
        for name in ended[:-ENDED_KEPT]:
            del self.ledger[name]
            self._unsaved.discard(name)

    def on_saved(self) -> None:
        """Notes that `ledger` is now the shared ledger."""
        self._unsaved.clear()

    def merge(self, shared: Mapping[ProblemId, Entry]) -> None:
        """Takes in the shared ledger, which has what other copies have reported."""
        newest = max((entry.serial for entry in shared.values()), default=0)
        is_first = not self._has_merged
        if is_first:
            self._has_merged = True
            # The shared entries may be of any age: they neither undo the reports since the start, nor show flapping.
            reported = {name: entry._replace(serial=newest + entry.serial) for name, entry in self.ledger.items()}
            self.ledger = {name: entry for name, entry in shared.items() if not entry.is_open} | reported
        for name, own in list(self.ledger.items()):
            if name not in shared and name not in self._unsaved and own.serial <= newest:  # see ENDED_KEPT
                if own.is_open:
                    self._episodes.pop(name, None)
                del self.ledger[name]
        for name, entry in shared.items():
            if name not in self.ledger or self.ledger[name].serial < entry.serial:
                self._enter(name, entry, is_old=is_first)
                if name.code == "node_down" and not is_first:
                    self._forget_unreported_outage()
        self._age_watches()
        self._confirm_local_problems()
        # This also fills a new table, as after a restore.
        self._unsaved = {name for name, entry in self.ledger.items() if shared.get(name) != entry}

    def _forget_unreported_outage(self) -> None:
        """Drops an outage that only this copy has seen: another copy had a cluster, and has reported a lost node."""
        if UNAVAILABLE not in self.ledger or not self.ledger[UNAVAILABLE].is_open:
            self._episodes.pop(UNAVAILABLE, None)

    def _age_watches(self) -> None:
        """Counts the time since the last merge for each watch with open problems, and renews this copy's watches."""
        elapsed_s = min(self._now - self._merged_at, MERGE_GAP_MAX_S)
        self._merged_at = self._now
        needed = {
            watch_id(name.code, name.subject)
            for name, entry in self.ledger.items()
            if entry.is_open and name.code in WATCHED_CODES
        }
        self._watch_ages_s = {watch: self._watch_ages_s.get(watch, 0.0) + elapsed_s for watch in needed}
        for watch in self._watches:
            if self._watch_ages_s.get(watch, 0.0) >= RENEW_WATCH_S:
                self._enter(watch, Entry(self._next_serial(), is_open=False))

    def _confirm_local_problems(self) -> None:
        for name, episode in list(self._episodes.items()):
            if name.code in LOCAL_CODES and episode.is_present and name in self.ledger and self.ledger[name].is_open:
                self._enter(_sighting_id(name), Entry(self._next_serial(), is_open=False))

    def _next_serial(self) -> int:
        return 1 + max((entry.serial for entry in self.ledger.values()), default=0)

    def _enter(self, name: ProblemId, entry: Entry, *, is_old: bool = False) -> None:
        self.ledger[name] = entry
        self._watch_ages_s.pop(name, None)
        if entry.is_open:
            problem = Problem(entry.sentence, failed_jobs=entry.failed_jobs, refused_key=entry.refused_key)
            episode = self._episode(name, problem)
            episode.has_lasted = True
            episode.reported_at = self._now
            episode.was_reported_unhealthy = episode.problem.unhealthy
            episode.worse_s = None if episode.problem.unhealthy else 0.0
            episode.reported_jobs = entry.failed_jobs
            episode.reported_keys |= {entry.refused_key}
            episode.bare_sentence = None if entry.failed_jobs or entry.refused_key else entry.sentence
            episode.recognize_reported()
            episode.reported_before_start = entry.reported_at if is_old else None
            if entry.reported_at is not None:
                episode.since = entry.since
        elif name.code == _SIGHTED:
            if sighted := self._episodes.get(ProblemId(name.key, name.subject)):
                sighted.absent_s = 0.0
                sighted.is_over = False
        else:
            self._episodes.pop(name, None)
            self._ended_at[name] = self._now

    def _episode(self, name: ProblemId, problem: Problem) -> _Episode:
        """Returns a problem's episode, which begins now if there is none."""
        if name not in self._episodes:
            wait_s = self._after_s
            if name.code == SILENT:
                wait_s = 0.0  # its own limit has passed already
            flaps = name in self._ended_at
            hold_s = FLAP_FACTOR * self._after_s if flaps else wait_s
            if name.code in LOCAL_CODES:
                hold_s = max(hold_s, LOCAL_HOLD_MIN_S)
            self._episodes[name] = _Episode(problem, wait_s, hold_s, flaps)
        return self._episodes[name]


def _choose_cause(equals: Sequence[_Episode]) -> _Episode:
    """Returns which of some problems with one code stands for them all, and notes if it has lasted.

    A problem that is news already stays the cause. Copies see the problems begin in different orders, so of those with
    a similar age, the first in `equals` is chosen. Otherwise each copy would tell of another problem.
    """
    oldest = max(equals, key=lambda episode: (episode.has_lasted, episode.present_s))
    if oldest.has_lasted or oldest.present_s < oldest.wait_s:
        return oldest
    cause = next(episode for episode in equals if 2 * episode.present_s >= oldest.present_s)
    cause.has_lasted = True
    return cause


def _sighting_id(name: ProblemId) -> ProblemId:
    return ProblemId(_SIGHTED, name.subject, name.code)
