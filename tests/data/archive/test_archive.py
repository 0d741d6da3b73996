"""How files are added to a store: bridges that fail or freeze at any step, and the released format."""

from __future__ import annotations

import itertools

import pytest

from zbroker.client.positions import Position
from zbroker.data.archive import files, store
from zbroker.data.archive.columns import Column, Layout
from zbroker.data.archive.files import DataFile, Footer
from zbroker.data.archive.folders import TopicArchive, TopicFiles, check_conditional_writes, create_archive, is_archive
from zbroker.data.archive.store import ArchiveError, FolderStore


class Killed(BaseException):
    pass


class InterruptedStore(FolderStore):
    """Calls a function before its step with a certain number."""

    def __init__(self, folder, step, interrupt):
        super().__init__(str(folder))
        self.was_interrupted = False
        steps = itertools.count()

        def interrupting(method):
            def call(*arguments):
                if next(steps) == step:
                    self.was_interrupted = True
                    interrupt()
                return method(*arguments)

            return call

        for name in ("names", "exists", "get", "writing", "set_once", "move", "delete"):
            setattr(self, name, interrupting(getattr(self, name)))


def add_next(folder_store, count, field="a"):
    """Adds a file of further offsets, as a bridge does."""
    archive = TopicArchive(folder_store, "t")
    found, number = archive.settle(0, archive.partitions().get(0, []))
    first = found[-1].end if found else 0
    file = DataFile("2026-03-03", 0, number, 1, first, first + count)
    layout = archive.add_columns({field: "double"})
    return archive.add_file(file, layout, lambda out: out.write(file.name.encode()))


@pytest.fixture
def new_root(tmp_path, monkeypatch):
    monkeypatch.setattr(store, "flush", lambda descriptor: None)
    monkeypatch.setattr(store, "flush_folder", lambda folder: None)
    numbers = itertools.count()

    def new_root():
        root = tmp_path / str(next(numbers))
        create_archive(FolderStore(str(root)))
        TopicArchive(FolderStore(str(root)), "t").make_folders()
        return root

    return new_root


@pytest.mark.parametrize("fault", ["kill", "error", "freeze"])
def test_each_offset_is_in_one_whole_file_whatever_step_is_interrupted(fault, new_root):
    for step in itertools.count():
        root = new_root()
        successor = FolderStore(str(root))

        def interrupt(successor=successor):
            if fault == "kill":
                raise Killed
            if fault == "error":
                raise OSError("the share is gone")
            assert add_next(successor, 7, "b")
            assert add_next(successor, 2, "b")

        first = InterruptedStore(root, step, interrupt)
        try:
            add_next(first, 5)
        except (Killed, OSError):
            assert fault != "freeze"
        assert add_next(successor, 3)
        archive = TopicArchive(successor, "t")
        (found,) = archive.partitions().values()
        offsets = [offset for file in found for offset in range(file.first, file.end)]
        assert offsets == list(range(len(offsets))), step
        assert all((root / "t" / file.name).read_text() == file.name for file in found)
        assert list(root.glob("__zbroker/topics/t/drafts/0-*")) == []
        assert archive.store.exists(archive.path(files.columns_name(archive.add_columns({}).version)))
        if not first.was_interrupted:
            assert step > 10
            break


def test_of_two_types_for_a_field_the_first_holds_for_both_bridges(new_root):
    root = new_root()
    other = TopicArchive(FolderStore(str(root)), "t")
    slow = FolderStore(str(root))
    set_once = slow.set_once
    slow.set_once = lambda *arguments: other.add_columns({"v": "text"}) and set_once(*arguments)
    layout = TopicArchive(slow, "t").add_columns({"v": "double", "V": "boolean"})
    assert layout.columns == (Column("v", "v", "text"), Column("V", "V_2", "boolean"))
    assert other.add_columns({"V": "double"}) == layout


def test_a_listing_that_overlaps_with_renames_has_no_hole(new_root):
    folder = FolderStore(str(new_root()))
    names = [DataFile("2026-03-03", 0, number, 1, number, number + 1).name for number in range(1, 7)]
    listings = iter([[names[0], names[2]], [*names[:3], names[5]]])
    folder.names = lambda _: next(listings)
    assert [file.number for file in TopicFiles(folder, "t").partitions()[0]] == [1, 2, 3]


def test_a_store_that_ignores_conditions_is_refused(new_root):
    folder = FolderStore(str(new_root()))
    check_conditional_writes(folder)
    folder.set_once = lambda _path, content: content
    with pytest.raises(ArchiveError, match="ignores conditional writes"):
        check_conditional_writes(folder)


def test_no_archive_is_created_below_a_mount_point_without_its_share(tmp_path, monkeypatch):
    (tmp_path / "my nas").mkdir()
    (tmp_path / "fstab").write_text(f"# shares\nnas:/plant {tmp_path}/my\\040nas nfs defaults,nofail 0 0\n")
    monkeypatch.setattr("zbroker.base.mounts.FSTAB", tmp_path / "fstab")
    with pytest.raises(OSError, match="is not mounted"):
        create_archive(FolderStore(f"{tmp_path}/my nas/plant"))
    create_archive(FolderStore(f"{tmp_path}/local"))


def test_format_1_is_read_as_it_was_released(tmp_path):
    name = "2026-03-03_p2_000017_g3_1200-2399_misfits.parquet"
    assert files.parse_name(name) == DataFile("2026-03-03", 2, 17, 3, 1200, 2400, has_misfits=True)
    assert files.parse_name(name).name == name
    assert files.columns_name(2) == "0_columns_99997.parquet"
    position = b'{"topic_id":"ab","offset":9,"digest":"cd","timestamp":5,"newest":6,"since":1}'
    footer = b'{"format":1,"content":{"positions":[%s],"compacted":true,"misfits":{"v":2}}}' % position
    assert files.decode(footer, Footer, "") == Footer((Position("ab", 9, "cd", 5, 6, 1),), True, {"v": 2})
    own = tmp_path / "__zbroker"
    column = '{"field":"V","name":"V_2","type":"json"}'
    stored = {
        "archive": "{}",
        "topics/t/columns/1": f'{{"topic":"t","version":1,"columns":[{column}],"raw":true}}',
        "topics/t/claims/2-1": f'{{"draft":"2-1-ab.draft","name":"{name}"}}',
    }
    for path, content in stored.items():
        (own / path).mkdir(parents=True)
        (own / path / "content").write_text(f'{{"format":1,"content":{content}}}')
    archive = TopicArchive(FolderStore(str(tmp_path)), "t")
    archive.make_folders()
    (own / "topics/t/drafts/2-1-ab.draft").touch()
    assert is_archive(archive.store)
    assert archive.add_columns({}) == Layout("t", 1, (Column("V", "V_2", "json"),), raw=True)
    assert archive.settle(2, []) == ([files.parse_name(name)], 2)

    (own / "archive/content").write_text('{"format":3}')
    with pytest.raises(ArchiveError, match=r"has format 3.*upgrade"):
        is_archive(archive.store)
