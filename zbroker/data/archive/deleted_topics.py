"""Finds the archived files that hold a deleted topic's records, beside those of the present topic with the same name.

An archive keeps a topic's files by name. If a topic is deleted and created again, queries still see the old records.
Queries warn of these files, and `zbroker topic purge-deleted` removes them.

The files may also be the only copy of what a cluster has lost in a disaster. So another topic id in a file is not
enough to call it deleted: the cluster itself has to remember that it deleted that id. In any doubt, a file is not
returned.
"""

from __future__ import annotations

import bisect
from collections.abc import Mapping, Sequence
from functools import partial
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from zbroker.client.admin import operations
from zbroker.client.admin.admin import Admin, run_operation
from zbroker.client.lineage import ancestors_of
from zbroker.data.archive.continuation import generations_of
from zbroker.data.archive.files import DataFile, Generation
from zbroker.data.archive.folders import TopicArchive, TopicFiles
from zbroker.protocol import messages


class Content(NamedTuple):
    """How many records a file has, and their lowest and highest timestamp in ms; 0 if all are erased."""

    records: int
    first: int
    last: int


def find_deleted_files(
    client: Admin, topic: messages.Topic, folder: TopicArchive, partitions: Mapping[int, Sequence[DataFile]]
) -> list[DataFile]:
    """Returns the files of deleted topics, in the order of `partitions`. They are the last files of their generations.

    No file is returned that has a record from before a restore, even if a topic was deleted to make room for it.
    """
    if ancestors_of(topic):
        return []
    generations = [(files, one) for files in partitions.values() for one in generations_of(folder, files)]
    ancestors = {topic_id for _, one in generations for topic_id in one.ancestors}
    earlier = {one.topic_id for _, one in generations} - ancestors - {topic.topic_id}
    if not earlier:
        return []
    deleted = (earlier & _deleted_ids(client)) - folder.restored_ids()
    found: list[DataFile] = []
    for files, generation in generations:
        if generation.topic_id in deleted:
            run = [file for file in files if file.generation == generation.number]
            first = bisect.bisect_left(run, True, key=partial(_has_only_own_records, folder, generation))
            found += run[first:]
    return found


def content_of(folder: TopicFiles, file: DataFile) -> Content:
    """Returns what a file holds."""
    with folder.reading(file.name) as source:
        times = source.read(["_timestamp"], use_threads=False)["_timestamp"].cast(pa.int64())
    return Content(len(times), pc.min(times).as_py() or 0, pc.max(times).as_py() or 0)


def _deleted_ids(client: Admin) -> set[str]:
    request = messages.Metadata(topics=[], include_deleted=True)
    return set(run_operation(client, lambda: operations.ask(request, messages.MetadataReply)).deleted_ids)


def _has_only_own_records(folder: TopicFiles, generation: Generation, file: DataFile) -> bool:
    """Returns whether all of a file's records were first written in the generation's last topic."""
    footer = folder.footer(file)
    if not footer.generations:  # an older file does not say whether its topic was restored
        return False
    ends = generation.shared_ends
    writers = {one.topic_id for one in footer.positions if min(one.offset, ends.get(one.topic_id, 0)) > file.first}
    return writers == {generation.topic_id}
