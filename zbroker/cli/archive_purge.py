"""Implements `zbroker topic purge-deleted`, which removes the Parquet files of a deleted topic from an archive.

If a topic is deleted and created again, its archive keeps the old records, and queries show them with the new ones. The
command lists those files and asks. The answer may take any time, so it finds the files again before it removes them.
This module needs pyarrow, so it is imported only when the command runs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from zbroker.base.text import format_count
from zbroker.cli.terminal import confirm, print_info, print_table
from zbroker.client.admin.partition_history import find_topic
from zbroker.data.archive.deleted_topics import content_of, find_deleted_files
from zbroker.data.archive.files import DataFile
from zbroker.data.archive.folders import TopicArchive, check_archive, open_store
from zbroker.errors import UnknownTopic
from zbroker.formats.zones import moment_at

if TYPE_CHECKING:
    from zbroker.client.admin.admin import Admin

_LAST_SECOND = 253_402_300_799
"""The end of the year 9999, which is the last that Python can show."""


def purge_deleted(admin: Admin, name: str, location: str, *, yes: bool) -> None:
    """Lists the archived files of deleted topics with a name, asks, and removes the files."""
    store = open_store(location)
    check_archive(store)
    archive = TopicArchive(store, name)
    files = _find_files(admin, name, archive)
    if not files:
        print_info(f"{location} has no records of a deleted topic {name}; those from before a restore or a loss stay")
        return
    contents = [content_of(archive, file) for file in files]
    rows = [
        [archive.describe(file.name), f"{content.records:,}", _format_time(content.first), _format_time(content.last)]
        for file, content in zip(files, contents, strict=True)
    ]
    print_table(["file", "records", "from (UTC)", "to (UTC)"], rows, numbers=("records",))
    count = format_count(sum(content.records for content in contents), "record")
    records = f"{count} of the deleted topic {name}"
    removal = f"remove these files with {records}"
    confirm(lambda: f"{removal} for good?", yes=yes, unnamed_loss=removal)
    if not set(files) <= set(_find_files(admin, name, archive)):
        raise click.ClickException(f"nothing was changed, since {name} or its files have changed; run this again")
    archive.purge(files)
    print_info(f"removed {records} from {location}")


def _find_files(admin: Admin, name: str, archive: TopicArchive) -> list[DataFile]:
    try:
        topic = find_topic(admin, name)
    except UnknownTopic:
        raise click.ClickException(
            f"there is no topic {name!r}, so its archive may be needed after a restore; create the new topic first"
        ) from None
    return find_deleted_files(admin, topic, archive, archive.partitions())


def _format_time(timestamp: int) -> str:
    seconds = min(max(0, timestamp // 1000), _LAST_SECOND)
    return f"{moment_at(seconds):%Y-%m-%d %H:%M:%S}"
