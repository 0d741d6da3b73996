"""Topics whose names Windows misreads, in new and in older archives."""

import pytest

from zbroker.base.system import WINDOWS
from zbroker.base.system.file_names import exact_path
from zbroker.data.archive import folders, topic_folders
from zbroker.data.archive.files import DataFile
from zbroker.data.archive.folders import TopicArchive, archived_topics, create_archive
from zbroker.data.archive.store import ArchiveError, FolderStore


class CaseBlindStore(FolderStore):
    """Says of `__ZBROKER` what NTFS and APFS say."""

    def exists(self, path):
        return super().exists(path.lower() if path == "__ZBROKER" else path)


@pytest.fixture
def store(tmp_path):
    created = FolderStore(str(tmp_path))
    create_archive(created)
    return created


def add_file(archive):
    """Adds a file of ten further offsets, as a bridge does. Returns the first offsets of all files."""
    archive.make_folders()
    found, number = archive.settle(0, archive.partitions().get(0, []))
    first = found[-1].end if found else 0
    file = DataFile("2026-03-03", 0, number, 1, first, first + 10)
    assert archive.add_file(file, archive.add_columns({"v": "double"}), lambda out: out.write(b"x"))
    return [one.first for one in archive.partitions()[0]]


def add_as_older_version(store, topic, folder):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(folders, "find_folder", lambda _store, _topic: (folder, True))
        add_file(TopicArchive(store, topic))


def listed(store):
    return sorted(set(store.names("")) - {topic_folders.OWN_FOLDER})


@pytest.mark.parametrize(
    ("topic", "folder"),
    [("aux.power", "aux~.power"), ("COM3", "COM3~"), ("sales.", "sales.~"), ("nul.", "nul~.~"), ("com10", "com10")],
)
def test_a_new_folder_has_a_name_that_every_system_takes(store, topic, folder):
    add_file(TopicArchive(store, topic))
    assert add_file(TopicArchive(store, topic)) == [0, 10]
    assert (listed(store), store.names(topic_folders.OWN_TOPICS)) == ([folder], [folder])
    assert archived_topics(store) == [topic]
    assert TopicArchive(store, topic).newest_layout().topic == topic


@pytest.mark.parametrize("topic", ["aux.power", "sales."])
def test_an_older_archive_opens_and_grows_in_its_folder(store, topic):
    add_as_older_version(store, topic, topic)
    assert archived_topics(store) == [topic]
    assert add_file(TopicArchive(store, topic)) == [0, 10]
    assert listed(store) == [topic]


def test_an_older_archive_of_windows_grows_in_the_folder_without_the_dot(store):
    add_as_older_version(store, "sales.", "sales")
    assert add_file(TopicArchive(store, "sales.")) == [0, 10]
    assert listed(store) == ["sales"]


def test_a_topic_with_a_dot_does_not_take_the_folder_of_one_without(store):
    add_file(TopicArchive(store, "sales"))
    assert add_file(TopicArchive(store, "sales.")) == [0]


def test_a_folder_that_a_cleanup_has_removed_comes_back_under_its_name(store, tmp_path):
    add_as_older_version(store, "aux.power", "aux.power")
    exact_path(tmp_path / "aux.power").rename(tmp_path / "__removed")
    add_file(TopicArchive(store, "aux.power"))
    assert listed(store) == ["__removed", "aux.power"]


def test_a_topic_in_two_folders_is_refused(store):
    add_file(TopicArchive(store, "aux.power"))
    add_as_older_version(store, "aux.power", "aux.power")
    with pytest.raises(ArchiveError, match=r"in the folders aux\.power and aux~\.power"):
        TopicArchive(store, "aux.power").partitions()


@pytest.mark.usefixtures("store")
def test_topics_that_differ_by_case_get_their_own_folders_where_case_is_ignored(tmp_path):
    store = FolderStore(str(tmp_path)) if WINDOWS else CaseBlindStore(str(tmp_path))
    archives = [TopicArchive(store, topic) for topic in ("sales", "Sales", "SALES")]
    assert [archive.partitions() for archive in archives] == [{}, {}, {}]
    assert [add_file(archive) for archive in archives] == [[0], [0], [0]]
    assert listed(store) == ["SALES~~", "Sales~", "sales"]
    assert add_file(TopicArchive(FolderStore(str(tmp_path)), "Sales")) == [0, 10]


@pytest.mark.skipif(WINDOWS, reason="Windows ignores case")
def test_topics_that_differ_by_case_keep_their_names_elsewhere(store):
    for topic in ("sales", "Sales"):
        add_file(TopicArchive(store, topic))
    assert listed(store) == ["Sales", "sales"]
