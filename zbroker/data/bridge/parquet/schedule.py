"""Decides when the sink `parquet:` writes a file, and warns when unarchived records come close to their deletion.

Large files are better for queries, but a record has to be archived before retention deletes it. So a file is due after
`--every` or with `FILE_BYTES`, and at the latest when a quarter of the topic's retention, in time or in bytes, is used
up. That leaves time to repair a store that has failed. The warning comes at half of the retention.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator, Mapping
from math import inf
from typing import NamedTuple

from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.partition_history import find_topic
from zbroker.client.records import PartitionDescription
from zbroker.client.topic_patterns import matches
from zbroker.data.archive.log_reader import append_time_at
from zbroker.data.bridge.endpoint import BridgeRun
from zbroker.errors import ZBrokerError
from zbroker.shared.topics import parse_setting

EVERY_S = 86_400.0
FILE_BYTES = 128 << 20
LOOK_S = 5.0
WATCH_S = 60.0
RISK_REPORT_S = 600.0


class Limits(NamedTuple):
    """What a topic keeps, and so how much may wait in a partition.

    Attributes:
        kept_s, kept_bytes: after so long, or behind so much, a record or a tombstone may be deleted; None if never.
        every_s, file_bytes: a file is due after so long, or with so much.
    """

    kept_s: float | None
    kept_bytes: int | None
    every_s: float
    file_bytes: int

    @classmethod
    def of(cls, settings: Mapping[str, str | int], every: float | None) -> Limits:
        """Returns the limits for a topic's settings and `--every`.

        >>> Limits.of({"cleanup": "delete", "retention": "2h", "retention_size": "40MiB"}, None)[2:]
        (1800.0, 10485760)
        """
        times = []
        kept_bytes = None
        if settings["cleanup"] != "compact":
            times.append(_number(settings, "retention"))
            kept_bytes = _number(settings, "retention_size")
        if settings["cleanup"] != "delete":
            times.append(_number(settings, "tombstone_grace"))
        kept_s = min((ms / 1000 for ms in times if ms), default=None)
        every_s = min(every or EVERY_S, (kept_s or inf) / 4)
        return cls(kept_s, kept_bytes, every_s, int(min(FILE_BYTES, (kept_bytes or inf) / 4)))

    @property
    def look_s(self) -> float:
        """Seconds between two looks at the topic. A limit in bytes can be reached at any time."""
        return min(self.every_s / 4, LOOK_S if self.kept_bytes is None else 1.0)


def _number(settings: Mapping[str, str | int], name: str) -> int | None:
    value = parse_setting(name, settings[name])
    return value if isinstance(value, int) else None


def bytes_behind(part: PartitionDescription, offset: int) -> float:
    """Returns about how many bytes a partition has from an offset on, if its records are of one size."""
    start = part.start_offset or 0
    end = part.high_watermark or 0
    if end <= start:
        return 0.0
    return (part.size or 0) * max(0, end - max(offset, start)) / (end - start)


@contextlib.contextmanager
def watching_retention(job: BridgeRun, admin: BatchClient) -> Iterator[None]:
    """Warns from a thread, by the group's offsets. So it works while the store is absent, or a call to it hangs."""
    ended = threading.Event()

    def watch() -> None:
        pause = LOOK_S
        while not ended.wait(pause):
            with contextlib.suppress(ZBrokerError):  # the bridge reports what is wrong with the cluster
                pause = _warn_of_risks(job, admin)

    threading.Thread(target=watch, name="zbroker-bridge-retention", daemon=True).start()
    try:
        yield
    finally:
        ended.set()


def _warn_of_risks(job: BridgeRun, admin: BatchClient) -> float:
    """Warns of partitions whose unsaved records have used up half of their retention. Returns the next pause."""
    settings = job.settings
    assert settings.group is not None
    offsets = {(one.topic, one.partition): one.offset for one in admin.committed(settings.group)}
    pause = WATCH_S
    for name in sorted({topic for topic, _ in offsets if matches([settings.source.address], topic)}):
        description = admin.describe_topic(name)
        limits = Limits.of(description.settings, settings.every)
        pause = min(pause, (limits.kept_s or inf) / 8, LOOK_S if limits.kept_bytes else inf)
        topic = find_topic(admin, name)
        for part in description.partitions:
            offset = max(offsets.get((name, part.partition), 0), part.start_offset or 0)
            if offset >= (part.high_watermark or 0):
                continue
            if risk := _risk(limits, append_time_at(admin, topic, part.partition, offset), bytes_behind(part, offset)):
                job.warn_seldom(
                    f"retention of {name}",
                    f"records of {name}/{part.partition} are not in {settings.sink} yet, and {risk}; repair the "
                    "store, or let the topic keep more",
                    RISK_REPORT_S,
                )
                break
    return pause


def _risk(limits: Limits, append_time: int | None, size: float) -> str:
    if limits.kept_bytes is not None and size > limits.kept_bytes / 2:
        return "they fill more than half of its retention_size"
    if limits.kept_s is not None and append_time is not None:
        deleted_at = append_time / 1000 + limits.kept_s
        if deleted_at - time.time() < limits.kept_s / 2:
            return f"retention may delete them from {time.strftime('%Y-%m-%d %H:%M:%S', time.localtime(deleted_at))} on"
    return ""
