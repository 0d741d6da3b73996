"""The files of an archive in S3, as views and the SQL port keep them open."""

import contextlib
from pathlib import Path

import pytest
from support.archives import Archive

from zbroker.data.archive.checked_files import CheckedFiles
from zbroker.data.archive.folders import TopicArchive, is_rewritten
from zbroker.data.archive.store import ArchiveError, FolderStore
from zbroker.data.views.listing import _InBucket


class BucketObject(contextlib.AbstractContextManager):
    """As pyarrow's: it keeps the size of its opening, and pads a shorter reply."""

    def __init__(self, path, is_range_refused):
        self._path, self._size, self._is_range_refused = path, path.stat().st_size, is_range_refused

    def size(self):
        return self._size

    def read_at(self, size, start):
        data = self._path.read_bytes()[start : start + size]
        if len(data) < size and self._is_range_refused:
            raise OSError("InvalidRange")
        return data.ljust(size, b"\0")

    def close(self):
        pass

    def __exit__(self, *_):
        pass


@pytest.mark.parametrize("is_range_refused", [False, True])
def test_a_rewritten_object_has_its_reader_list_the_archive_again(site, run, tmp_path, is_range_refused):
    site.create(retention="forever")
    archive = Archive(site.servers, run, site.t, tmp_path / "archive")
    archive.record(0, 200, keys=[b"ada", b"bob"] * 100)
    archive.catch_up()
    store = FolderStore(str(archive.root))
    store.open = lambda path: BucketObject(Path(store.full_path(path)), is_range_refused)
    folder, files = TopicArchive(store, site.t), CheckedFiles()
    source = _InBucket(folder, folder.partitions()[0][0].name)
    url = files.show("object", source)

    def read_end():
        handle = files.open(url)
        handle.seek(source.size - 4)
        return handle.read(4)

    assert read_end() == b"PAR1"
    site.admin.erase_records(site.t, keys=["ada"])
    archive.catch_up()
    with pytest.raises(ArchiveError) as failure:
        read_end()
    assert is_rewritten(failure.value)
