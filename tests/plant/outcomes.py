"""The words in which a part says what it expects: events, rounds of messages, promises and outcomes."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from math import inf


class Event(Enum):
    """The value is the heading in the docs."""

    POWER_CUT = "power cut"
    READ_ERROR = "read error"
    RESTORE = "restore"
    NODE_IMAGE = "node image"
    SITE_IMAGE = "site image"
    ALL_IMAGES = "all images"
    NEW_TOPIC = "new topic"
    MORE_PARTITIONS = "more partitions"
    AWAY_10_DAYS = "10 days"
    AWAY_60_DAYS = "60 days"
    CLOCKS_AT_1970 = "1970"
    SLOW_LINK = "slow link"
    SLOW_MACHINE = "slow machine"
    HUNG_WORKER = "hung worker"
    UPGRADE = "upgrade"


class Round(Enum):
    """When a message was given to a part."""

    BEFORE = auto()
    """Before the event, and before the backup or the image if there is one."""
    UNSAVED = auto()
    """After the backup or the image. The part has dealt with it before the event."""
    IN_FLIGHT = auto()
    """Just before the part is killed. The part's `Promise` says how often it may arrive."""
    EARLY = auto()
    """On the first day of an absence."""
    MEANWHILE = auto()
    """During the event."""
    AFTER = auto()


class Promise(Enum):
    """The least and the most times that a message arrives if its part is killed with it in hand."""

    EXACTLY_ONCE = (1, 1)
    AT_LEAST_ONCE = (1, inf)
    AT_MOST_ONCE = (0, 1)
    NONE = (0, inf)


@dataclass(frozen=True)
class Outcome:
    """What an event does to a part. A message of a round that is not named here arrives once.

    Attributes:
        note: the explanation in the docs.
        lost: rounds of which no message is in the part's results.
        partly_lost: rounds of which each message is there once or not at all.
        repeated: rounds of which each message is there twice.
        says: a regular expression that the part's log matches.
        finding: the code of the finding by which the nodes report the part during the event.
        may_say: a regular expression for true reports that only some runs have, and that so are no false alarms.
        is_warning: False if the line that `says` matches is only information.
        remedy: if the part stops, what the operator does with it before starting it again.
    """

    note: str = ""
    lost: tuple[Round, ...] = ()
    partly_lost: tuple[Round, ...] = ()
    repeated: tuple[Round, ...] = ()
    says: str = ""
    finding: str = ""
    may_say: str = ""
    is_warning: bool = True
    remedy: Callable[..., None] | None = None

    def bounds(self, round_, promise):
        """Returns the least and the most times that a message of a round is in the results."""
        if round_ in self.lost:
            return 0, 0
        if round_ in self.partly_lost:
            return 0, 1
        if round_ in self.repeated:
            return 2, 2
        if round_ is Round.IN_FLIGHT:
            return promise.value
        return 1, 1


GOES_ON = Outcome()
