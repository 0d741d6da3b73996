"""The log of one partition on one node: segments, sparse indexes, leader epochs, producer snapshots, a checkpoint.

`Log` makes all decisions, and never reads a clock, opens a file or starts a thread: it submits `StorageRequest`s, which
a `Storage` runs elsewhere.

Where to start reading: `log`, and its parts `tail` (batches that are not written yet), `checkpointer` (flushes and
checkpoints), `retention`, `reader` and `cleaner`. The work on files is in `write_requests`, `read_requests` and
`recovery`, with `segment`, `index`, `leader_epochs`, `producer_state`, `checkpoint`, `damage`, `durable_file` and
`file_names` below them. `outcomes` tells committed batches from aborted ones. `verifier` and `comparison` check logs
offline. `checkpoint_scheduler`, its file `flushed_ends`, and the `inventory` are for all logs of a node together.
`read_retries` and `healed_damage` deal with read errors. `set_aside` and `cut_off` keep what is truncated.
`skipped_damage` continues a follower's log behind records that its leader cannot read.
`resent_batches` finds out which set-aside batches are not lost.
`removed_times` and `past_end` read from the batch headers what the log had at earlier times. `time_map` and
`time_maps` know which parts hold which times, so that the read of a period passes over the others.
`producer_state` remembers a `batch_metadata` for each recent batch, and has `idle_producers` store them compactly.
`journal` lets many logs share a flush, and `erasing` removes erased records. `kept_tails` saves what a repair cuts off,
and `lost_offsets` records losses that the segments do not show.
`packs` stores sealed segments of small batches in less space, below all of these.
"""

from zbroker.core.log.events import (
    AppendFailed,
    CompactionDone,
    EpochBegun,
    LogClosed,
    LogEvent,
    LogFailed,
    LogOpened,
    LogStartMoved,
    LogTruncated,
    OffsetFound,
    ReadDone,
)
from zbroker.core.log.files import Files
from zbroker.core.log.log import Log
from zbroker.core.log.producer_state import DuplicateBatch, ProducerStates
from zbroker.core.log.settings import LogSettings
from zbroker.core.log.storage import Completion, Lane, Storage, StorageRequest, execute
from zbroker.core.log.write_requests import delete_folder

__all__ = [
    "AppendFailed",
    "CompactionDone",
    "Completion",
    "DuplicateBatch",
    "EpochBegun",
    "Files",
    "Lane",
    "Log",
    "LogClosed",
    "LogEvent",
    "LogFailed",
    "LogOpened",
    "LogSettings",
    "LogStartMoved",
    "LogTruncated",
    "OffsetFound",
    "ProducerStates",
    "ReadDone",
    "Storage",
    "StorageRequest",
    "delete_folder",
    "execute",
]
