"""Decides what an error of the operating system means for a log: whether the log can go on, and what helps.

Errors in the table `LIMITS` are limits of the system, such as a full disk. The request fails without changing
anything, and the log goes on once a *probe*, a trial write of a temporary file, succeeds. A read that fails is repeated
(`read_retries`). Every other error is a failure of the disk: nobody knows what was written. The log then counts as
failed, which stops the node.
"""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Iterator
from typing import NamedTuple

from zbroker.errors import DiskFull, LimitReached, ZBrokerError

LIMIT_ERRORS = (DiskFull, LimitReached)
"""The errors of requests that failed for a limit, and have changed nothing."""


class SystemLimit(NamedTuple):
    """A limit of the system.

    Attributes:
        problem: a sentence that names the limit. `remedy`: what to do about it.
        may_be_partial: a part of the data may be written. False: the file could not even be opened.
    """

    problem: str
    remedy: str
    may_be_partial: bool = False


LIMITS: dict[int, SystemLimit] = {
    errno.ENOSPC: SystemLimit(
        "the disk is full",
        "free space or lower the retention (where `df` shows room, `df -i` shows that no inode is left)",
        may_be_partial=True,
    ),
    errno.EDQUOT: SystemLimit(
        "the quota of the node's user is used up", "raise it, or lower the retention", may_be_partial=True
    ),
    errno.EFBIG: SystemLimit(
        "a file may not grow so large", "raise `LimitFSIZE` (`ulimit -f`)", may_be_partial=True
    ),
    errno.EMFILE: SystemLimit("the process has no file descriptor left", "raise `LimitNOFILE` (`ulimit -n`)"),
    errno.ENFILE: SystemLimit("the system has no file descriptor left", "raise `sysctl fs.file-max`"),
    errno.ENOMEM: SystemLimit("the system has no memory left", "stop what uses it", may_be_partial=True),
    errno.EACCES: SystemLimit("the node's user may not write there", "give it the data folder: `chown -R`"),
    errno.EPERM: SystemLimit("the node's user may not change it", "look at its owner, and at `lsattr`"),
}  # fmt: skip
"""Errors that a log survives."""

FAILURES: dict[int, str] = {
    errno.EROFS: "the file system is read-only, as after an error of the disk: see `dmesg`, and mount it again",
    errno.ESTALE: "the network file system has lost the file: mount it again",
    errno.ENODEV: "the disk is gone",
    errno.ENXIO: "the disk is gone",
}
"""Explanations of some others."""


def is_limit(error: OSError) -> bool:
    """Whether an error is a limit of the system, and not a failure of the disk."""
    return error.errno in LIMITS


def is_read_error(error: OSError) -> bool:
    """Returns whether the error of a read means that the disk has failed to deliver a file that exists."""
    return not is_limit(error) and not isinstance(error, FileNotFoundError | IsADirectoryError | NotADirectoryError)


def may_be_partial(error: OSError) -> bool:
    """Whether a part of the data may be written."""
    limit = LIMITS.get(error.errno or 0)
    return limit is None or limit.may_be_partial


def limit_error(path: str, error: OSError) -> ZBrokerError:
    """The error for a limit that kept a file from being written."""
    limit = LIMITS[error.errno or 0]
    sentence = f"{limit.problem} ({path}: {error.strerror}); {limit.remedy}"
    return DiskFull(sentence) if error.errno == errno.ENOSPC else LimitReached(sentence)


@contextlib.contextmanager
def raising_limits(path: str) -> Iterator[None]:
    """Turns a limit of the system into its `limit_error`, and lets other errors pass."""
    try:
        yield
    except OSError as error:
        if is_limit(error):
            raise limit_error(path, error) from error
        raise


def describe_failure(error: OSError) -> str:
    """Describes an error that no log survives."""
    known = FAILURES.get(error.errno or 0)
    return str(error) if known is None else f"{error}: {known}"


def full_error(cause: ZBrokerError | None) -> ZBrokerError:
    """The error for records that a log refuses while it is full, from its `limit_error`."""
    known = cause or DiskFull("the node's disk is full")
    return type(known)(f"{known}; the node takes records again as soon as it can write them")
