"""A voter's vote state on disk: the newest epoch that the voter knows, and its vote in that epoch.

A voter that forgot its vote could vote twice in one epoch, and so elect two leaders. To prevent this, the voter flushes
the file before it sends the vote, and a node whose file is damaged does not start.
"""

from __future__ import annotations

import msgspec

from zbroker.core.log import durable_file, os_errors
from zbroker.core.log.files import Files
from zbroker.core.log.storage import StorageRequest
from zbroker.core.metadata.replace_node_hint import REPLACE_NODE
from zbroker.errors import DataFolderError

MAGIC = b"ZBBA"
NAME = "vote-state"


class VoteState(msgspec.Struct, frozen=True, array_like=True):
    """The newest known epoch, and the candidate that got this voter's vote in it, or None.

    A candidate is a node and its disk. So a node that comes back on another disk counts as another candidate.
    """

    epoch: int = -1
    voted_for: str | None = None
    disk_id: str = ""


_decode = msgspec.msgpack.Decoder(VoteState).decode


class SaveVoteState(StorageRequest):
    """Replaces the vote state on disk, and flushes it."""

    vote_state: VoteState

    def run(self, files: Files) -> VoteState:
        """Returns the saved vote state.

        Raises:
            DiskFull, LimitReached: the disk still has the old vote state.
        """
        data = durable_file.encode(MAGIC, msgspec.msgpack.encode(self.vote_state))
        try:
            durable_file.save(files, self.owner, NAME, data)
        except OSError as error:
            if os_errors.is_limit(error):
                raise os_errors.limit_error(self.owner, error) from error
            raise
        return self.vote_state


class LoadVoteState(StorageRequest):
    """Reads the vote state."""

    def run(self, files: Files) -> VoteState:
        """Returns the vote state, or an empty one if none was ever saved.

        Raises:
            DataFolderError: the file is damaged, so that the voter may have given a vote that it does not know.
        """
        path = f"{self.owner}/{NAME}"
        if files.size(path) < 0:
            return VoteState()
        body = durable_file.load(files, path, MAGIC)
        try:
            return _decode(body or b"")
        except msgspec.MsgspecError:
            raise DataFolderError(
                f"{path} is damaged: this voter may have voted, and does not know for whom; {REPLACE_NODE}"
            ) from None
