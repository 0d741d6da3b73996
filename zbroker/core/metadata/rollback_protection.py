"""Rollback protection: recognises a data folder that was restored from an older copy.

Such a folder has forgotten votes and acknowledged records, so its node must not take part in the cluster. To recognise
it, the metadata log and the disk both keep a *token* for the disk. The token changes with every start, with every
orderly shutdown, and every `RENEWAL_INTERVAL_MS` while the node runs in a cluster of several nodes. A restored folder
has an old token, which the metadata log has replaced since.

The node saves a new token on its disk before it proposes the token, and keeps the old one until the new one is
committed. So after a crash the disk always has the token that is in the metadata log:

============================================== ============ ============ ==============================================
step                                           on the disk  in the log   a start after a crash here
============================================== ============ ============ ==============================================
before                                         a            a            draws b, has a and b
b is drawn and saved                           a, b         a            draws c, has a, b and c: a matches
b is proposed, and the answer is lost          a, b         a or b       draws c, has a, b and c: either matches
b is committed                                 a, b         b            draws c, has b and c: b matches
c is drawn and saved; the log here has b       b, c         b            draws d, has b, c and d: b matches
c is committed                                 b, c         c            a copy from before this step lacks c
============================================== ============ ============ ==============================================

A token has a number, which grows by one with each token of the disk, and a random part. If a node's log is behind, its
token has a smaller number than all tokens on the disk; that does not prove a rollback. Two nodes that run on copies of
one folder draw tokens with the same number. The random parts differ, so only one of the nodes is accepted.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import msgspec

from zbroker.core.log import durable_file, os_errors
from zbroker.core.log.files import Files
from zbroker.core.log.storage import Completion, Storage, StorageRequest
from zbroker.core.metadata.bootstrap import FOLDER
from zbroker.errors import DataFolderError, StorageFailed, ZBrokerError

NAME = "disk-tokens"
MAGIC = b"ZBHI"
RENEWAL_INTERVAL_MS = 60_000
"""How often a running node renews its token. Even after a crash, a copy that is older than this is recognised."""

RANDOM_BITS = 32
"""The random bits of a token. The bits above them are its number."""

ABANDONED = 1 << 62
"""The token of disks that were given up after a quorum loss. No disk has it, so these disks are refused for ever."""

FORGOTTEN = ABANDONED + 1
"""The token, also refused for ever, of the disks of nodes that were removed with `zbroker cluster remove` or
`forget-node`."""

_decode = msgspec.msgpack.Decoder(tuple[int, ...]).decode
_encode = msgspec.msgpack.Encoder().encode


def next_token(tokens: Sequence[int], random: int) -> int:
    """A new token that follows those on the disk.

    >>> next_token((), 7) >> RANDOM_BITS, next_token((5 << RANDOM_BITS,), 7) >> RANDOM_BITS
    (1, 6)
    """
    number = (tokens[-1] >> RANDOM_BITS) + 1 if tokens else 1
    return (number << RANDOM_BITS) + (random % (1 << RANDOM_BITS) or 1)


def earliest_like(known: int) -> int:
    """A token that matches `known` and all later tokens, for a disk that may have renewed its token since."""
    return known >> RANDOM_BITS << RANDOM_BITS


def stands_for_later(known: int) -> bool:
    """Whether a token was made by `earliest_like`, and so matches all later tokens too."""
    return known != ABANDONED and earliest_like(known) == known


def is_rolled_back(tokens: Sequence[int], known: int) -> bool:
    """Whether a disk with these tokens is an older copy, given the disk's token `known` in a log.

    >>> a, b, c = ((number << RANDOM_BITS) + 7 for number in (1, 2, 3))
    >>> is_rolled_back((a, b), c), is_rolled_back((a, b), b), is_rolled_back((b, c), a)
    (True, False, False)
    >>> [is_rolled_back(kept, earliest_like(known)) for kept, known in (((a, b), c), ((a, b), b), ((b, c), b))]
    [True, False, False]
    """
    if known in tokens:
        return False
    if known and stands_for_later(known):
        return not tokens or known > tokens[-1]
    return not tokens or known >> RANDOM_BITS >= tokens[0] >> RANDOM_BITS


def continues(tokens: Sequence[int], known: int | None) -> bool:
    """Whether a disk with these tokens matches the committed metadata, which have the token `known` or None for it.

    >>> a, b, c = ((number << RANDOM_BITS) + 7 for number in (1, 2, 3))
    >>> continues((a, b), None), continues((b, c), None), continues((b, c), a), continues((b, c), c)
    (True, False, False, True)
    >>> continues((b, c), earliest_like(a)), continues((a, b), earliest_like(c))
    (True, False)
    """
    if known is None:
        return bool(tokens) and tokens[0] >> RANDOM_BITS == 1
    return known in tokens or (stands_for_later(known) and not is_rolled_back(tokens, known))


class SaveDiskTokens(StorageRequest):
    """Replaces the tokens on the disk, and flushes them."""

    tokens: tuple[int, ...]

    def run(self, files: Files) -> tuple[int, ...]:
        """Returns the tokens on the disk.

        Raises:
            DiskFull, LimitReached: the disk still has the old tokens.
        """
        try:
            durable_file.save(files, self.owner, NAME, durable_file.encode(MAGIC, _encode(self.tokens)))
        except OSError as error:
            if os_errors.is_limit(error):
                raise os_errors.limit_error(self.owner, error) from error
            raise
        return self.tokens


class LoadDiskTokens(StorageRequest):
    """Reads a disk's tokens."""

    def run(self, files: Files) -> tuple[int, ...]:
        """Returns no tokens if the disk has none or has lost them. The metadata then show whether it had some."""
        return durable_file.load_as(files, f"{self.owner}/{NAME}", MAGIC, _decode) or ()


class DiskTokens:
    """The tokens of this node's own disk.

    Attributes:
        tokens: the tokens on the disk. The metadata log has one of them, or none if the disk is new.
        loaded: whether the tokens were read.
        error: why a token could not be read or saved; the node must stop.
    """

    def __init__(self, storage: Storage, fresh_id: Callable[[], str]) -> None:
        self.tokens: tuple[int, ...] = ()
        self.loaded = False
        self.error: ZBrokerError | None = None
        self._storage = storage
        self._fresh_id = fresh_id
        self._next_tokens: tuple[int, ...] = ()
        self._on_renewed: list[Callable[[list[int]], None]] = []
        self._saving = False

    def open(self) -> None:
        """Reads the tokens from disk."""
        self._storage.submit(LoadDiskTokens(owner=FOLDER, lane="metadata"))

    def renew(self, committed: int | None, on_renewed: Callable[[list[int]], None], *, newer_than: int = 0) -> None:
        """Draws a new token and saves it.

        If the disk is full, the node continues with its present token. Without any token it has to wait.

        Args:
            committed: the disk's token in the applied metadata. Older tokens are dropped.
            on_renewed: called with all tokens on the disk, the new one last, once that is saved.
            newer_than: the disk's token from before a rollback. The new token follows it and replaces all others.
        """
        self._on_renewed.append(on_renewed)
        if not self._saving:
            kept = self.tokens
            if committed in kept:
                kept = kept[kept.index(committed) :]
            random = int(self._fresh_id()[:8], 16)
            self._next_tokens = (
                (next_token((newer_than,), random),) if newer_than else (*kept, next_token(kept, random))
            )
            self._save()

    def _save(self) -> None:
        self._saving = True
        self._storage.submit(SaveDiskTokens(owner=FOLDER, lane="metadata", tokens=self._next_tokens))

    def on_event(self, completion: Completion) -> None:
        """The tokens were read or saved."""
        error = completion.error
        if isinstance(completion.request, LoadDiskTokens):
            self.tokens, self.loaded = completion.result or (), True
            if error is not None:  # the disk probably has tokens, and must not pass for one that lost them
                self.error = StorageFailed(f"this disk's history could not be read: {error}")
            return
        self._saving = False
        if error is None:
            self.tokens = completion.result
        elif not isinstance(error, os_errors.LIMIT_ERRORS):
            self.error = (
                error if isinstance(error, ZBrokerError) else StorageFailed(f"this start could not be noted: {error}")
            )

    @property
    def has_listeners(self) -> bool:
        """Whether `notify` has functions to call."""
        return bool(self._on_renewed and self.tokens) and not self._saving and self.error is None

    def notify(self) -> None:
        """Calls the `on_renewed` functions."""
        listeners, self._on_renewed = self._on_renewed, []
        for each in listeners:
            each(list(self.tokens))

    def on_tick(self) -> None:
        """Tries to save the tokens again, if the disk was full."""
        if self._on_renewed and not self._saving:
            self._save()


def rollback_error(node: str, tokens: Sequence[int], known: int) -> DataFolderError:
    """The error of a node whose data folder the cluster refuses. It says what the operator can do."""
    if known == ABANDONED:
        return DataFolderError(
            f"the cluster went on without the data folder of {node}, by `zbroker cluster accept-loss`: start {node} "
            "on an empty folder. Data that only the old folder has is no longer in the cluster; `zbroker log show` "
            "reads it"
        )
    if known == FORGOTTEN:
        return DataFolderError(
            f"{node} was removed from the cluster, by `zbroker cluster remove` or `forget-node`. To have it back, "
            "start it on an empty data folder"
        )
    if is_rolled_back(tokens, known):
        return DataFolderError(
            f"the data folder of {node} is an older copy, such as from a backup or a snapshot: the cluster knows of "
            f"votes and records that it lacks. Move it away and start {node} on an empty folder, which the other "
            f"nodes fill; if it votes, `zbroker cluster replace-voter {node}` lets it vote again. If all nodes were "
            "restored from copies, start the node with the newest copy, and run `zbroker cluster accept-loss`"
        )
    return DataFolderError(
        f"the data folder of {node} is newer than the cluster: the other nodes were restored from an older copy, such "
        "as a backup or a snapshot. To keep the data in this folder, stop the other nodes, run this node alone, and "
        f"run `zbroker cluster accept-loss`; to discard that data, start {node} on an empty folder"
    )
