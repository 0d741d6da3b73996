"""Defines `Job`, which is one attempt at a record of a queue, and `job_headers`, with which a producer delays a job."""

from __future__ import annotations

import datetime
import math
from collections.abc import Callable
from time import time_ns
from typing import Any, Literal, NoReturn, Protocol

from zbroker.client.base_client import NotPicklable, require
from zbroker.client.python_values import from_numpy, to_python
from zbroker.client.records import Headers
from zbroker.client.value_type import HasValues, Value
from zbroker.protocol.messages import LeasedJob
from zbroker.protocol.timestamps import TIMESTAMP_MAX, check_timestamp

Outcome = Literal["ack", "retry", "reject", "release"]

ERROR_BYTES_MAX = 1000
"""As much of an error as a coordinator keeps."""


class Leases(Protocol):
    """What a job needs of its worker. Any thread may call these."""

    def settle(self, job: Job, outcome: Outcome, delay_ms: int | None = None, error: str = "", /) -> None:
        """Notes an outcome."""

    def is_overdue(self) -> bool:
        """Whether the coordinator has not answered for a whole `lease`."""


class Job(HasValues[Value]):
    """A record that is leased to this worker.

    A job has the fields of `Record` except `arrival`, and the field `attempt`, which starts at 1.

    Report its outcome with `ack`, `retry`, `reject` or `release`. These methods never wait, and any thread may call
    them. Only the first outcome that you report for a job counts. The outcome is sent with the next `take`, or after 5
    ms. The worker's `flush` waits until the outcome is committed.
    """

    __slots__ = (
        "_has_crashed", "_interrupt", "_is_hung", "_is_prefetched", "_is_revoked", "_is_settled", "_is_suspect",
        "_leases", "_receipt", "_timed_out", "attempt", "headers", "key", "offset", "partition", "timestamp", "topic",
        "value",
    )  # fmt: skip

    def __init__(self, leased: LeasedJob, leases: Leases) -> None:
        self.topic = leased.topic
        self.partition = leased.partition
        self.offset = leased.offset
        self.timestamp = leased.timestamp
        self.key: Any = leased.key
        self.value: Value = leased.value  # type: ignore[assignment]  # the worker deserializes it
        self.headers: Headers = leased.headers
        self.attempt = leased.attempt
        # The rest is shared with the worker's modules.
        self._leases = leases
        self._receipt = leased.receipt
        self._is_suspect = leased.suspect
        """Whether it may be what kills its workers."""
        self._is_prefetched = False
        """Whether it arrived while no handler was free for it."""
        self._is_settled = False
        """Whether the application has given it an outcome."""
        self._is_revoked = False
        """Whether its lease is known to have ended without that."""
        self._has_crashed = False
        """Whether it has failed because its pool broke."""
        self._timed_out = False
        self._is_hung = False
        """Whether its handler still runs long after `job_timeout`."""
        self._interrupt: Callable[[], object] | None = None
        """Ends its handler at `job_timeout`. The client's thread calls it."""

    @property
    def lost(self) -> bool:
        """Whether the job may have been given to another worker.

        `lost` is True if the lease has expired or was not renewed in time, or if `job_timeout` has passed. The worker
        does not interrupt the handler. A long-running handler can check `lost` and stop early.
        """
        return self._is_revoked or (not self._is_settled and self._leases.is_overdue())

    def ack(self) -> None:
        """Marks the job as finished."""
        self._leases.settle(self, "ack")

    def retry(self, delay: float | datetime.timedelta | None = None, error: object = "") -> None:
        """Marks this attempt as failed. The job is retried after `delay` seconds (default: the queue's back-off).

        If this was the last attempt, the job becomes dead and is not retried. `Admin.jobs` lists the dead job with the
        first 1,000 bytes of `error`.
        """
        self._leases.settle(self, "retry", None if delay is None else _delay_ms(delay), error_text(error))

    def reject(self, error: object = "") -> None:
        """Marks the job as dead, so that it is not retried.

        `Admin.jobs` lists the job with the first 1,000 bytes of `error`.
        """
        self._leases.settle(self, "reject", None, error_text(error))

    def release(self, delay: float | datetime.timedelta | None = None) -> None:
        """Puts the job back into the queue, and does not count this attempt.

        If you pass `delay`, the job runs again after `delay` seconds.
        """
        self._leases.settle(self, "release", None if delay is None else _delay_ms(delay))

    def __reduce__(self) -> NoReturn:
        raise NotPicklable("a Job belongs to its worker and cannot be pickled or copied; pass its value instead")

    def __repr__(self) -> str:
        return f"<Job {self.topic}/{self.partition}/{self.offset}, attempt {self.attempt}>"


def error_text(error: object) -> str:
    """An exception, or anything else, as text that a request can carry.

    >>> error_text(KeyError("size")), len(error_text("€" * 5000))
    ("KeyError: 'size'", 333)
    """
    try:
        text = str(error)
    except Exception:
        text = ""
    if isinstance(error, BaseException):
        text = f"{type(error).__name__}: {text}" if text else type(error).__name__
    return text[:ERROR_BYTES_MAX].encode(errors="replace")[:ERROR_BYTES_MAX].decode(errors="ignore")


def job_headers(
    delay: float | datetime.timedelta | None = None, not_before: datetime.datetime | int | None = None
) -> list[tuple[str, bytes]]:
    """Returns the headers that delay a job. Only queues apply the delay; consumers get the record immediately.

    >>> job_headers(delay=2.5)
    [('zbroker-delay', b'2500')]

    Args:
        delay: the delay in seconds, counted from the time when the record is appended.
        not_before: a `datetime` with a time zone, or ms since the epoch. This time is compared with the clock of the
            queue's coordinator.

    Raises:
        InvalidRequest: both arguments are given, or an argument is not a valid time.
        InvalidTimestamp: `not_before` is a number that does not look like milliseconds.
    """
    require(delay is None or not_before is None, "a job takes `delay` or `not_before`, not both")
    if delay is not None:
        return [("zbroker-delay", b"%d" % _delay_ms(delay))]
    if not_before is None:
        return []
    require(to_python(not_before) is not None, f"not_before is a time, not {not_before!r}")
    not_before = from_numpy(not_before)
    if isinstance(not_before, datetime.datetime):
        require(
            not_before.utcoffset() is not None,
            f"not_before needs a time zone, and {not_before} has none; `.astimezone()` gives it this machine's",
        )
        not_before = math.ceil(round(not_before.timestamp() * 1000, 3))
    require(_is_number(not_before), f"not_before is a datetime, or milliseconds since the epoch, not {not_before!r}")
    check_timestamp(not_before, time_ns() // 1_000_000)
    return [("zbroker-not-before", b"%d" % max(0, math.ceil(not_before)))]


def _delay_ms(delay: float | datetime.timedelta) -> int:
    delay = from_numpy(delay)
    seconds = delay.total_seconds() if isinstance(delay, datetime.timedelta) else delay
    require(
        _is_number(seconds) and 0 <= seconds * 1000 <= TIMESTAMP_MAX,
        f"delay is a number of seconds, 0 or more, not {delay!r}",
    )
    return math.ceil(round(seconds * 1000, 3))  # never early, but 1.1 s are not 1,101 ms


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool) and -math.inf < value < math.inf
