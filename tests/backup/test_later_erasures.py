"""An erasure outlives its topic: restores apply it, and a restored cluster's erasures reach its old backup."""

import pytest
from backup.cluster_content import records
from backup.test_erasures import NAME, Killed, Saved, batches, node  # noqa: F401
from support.patience import PATIENCE

from zbroker import Admin, Producer
from zbroker.backup import backup, erased_files, manifest, restore, restore_job
from zbroker.backup.backup_folder import BackupFolder
from zbroker.backup.later_erasures import describe_erasures, later_erasures, successors_of
from zbroker.client.admin import erase_operations
from zbroker.client.admin.partition_history import find_topic
from zbroker.errors import BackupError, InvalidRequest
from zbroker.protocol.batch import iter_batches
from zbroker.protocol.chunks import single_batches
from zbroker.protocol.copies import erased_ends
from zbroker.protocol.erasures import KEYS_MAX, carried_over, make_erasure
from zbroker.protocol.messages import Ancestor, DeletedTopic, MetadataReply
from zbroker.testing.nodes import running_node


@pytest.fixture
def saved(node, tmp_path):  # noqa: F811
    with Admin(node.servers, timeout=PATIENCE) as admin:
        saved = Saved(node.servers, admin, tmp_path / "saved")
        saved.send([NAME, b"a", b"b"])
        saved.back_up()
        yield saved


def keys(found):
    return sorted({record[3] for record in found})


def erasure_ids(saved):
    return [erasure.id for erasure in find_topic(saved.admin, saved.topic).erasures]


def test_a_restore_applies_and_lists_the_erasures_since_the_backup_and_they_keep_their_ids(saved):
    saved.admin.alter_topic(saved.topic, cleanup="compact")
    saved.admin.erase_records(saved.topic, keys=[b"a"])
    saved.back_up()
    saved.erase()
    ids = erasure_ids(saved)
    saved.admin.delete_topic(saved.topic)
    for dry_run in (True, False):
        report = restore(saved.servers, saved.folder, [saved.topic], dry_run=dry_run)
        assert report.notes == [f"topic {saved.topic} is restored with 1 erasure made since the backup: 1 key"]
    assert (keys(one for one in saved.records() if one[4]), erasure_ids(saved), len(ids)) == ([b"b"], ids, 4)
    saved.send([NAME])
    assert NAME in keys(saved.records())


def test_the_backup_after_a_restore_removes_the_records_from_the_deleted_topics_files(saved):
    saved.erase()
    saved.restored()
    saved.admin.erase_records(saved.topic, keys=[b"a"])
    assert saved.files_with_name()
    assert not saved.back_up().problems
    assert not saved.files_with_name()


def test_an_erasure_in_a_restored_topic_counts_for_the_same_backup_again(saved):
    saved.erase()
    assert keys(saved.restored()) == [b"a", b"b"]
    saved.admin.erase_records(saved.topic, keys=[b"a"])
    ids = erasure_ids(saved)
    assert (keys(saved.restored()), erasure_ids(saved)) == ([b"b"], ids)


def test_an_erasure_between_two_restores_reaches_the_first_topics_copies(saved):
    first = find_topic(saved.admin, saved.topic).topic_id
    saved.restored()
    saved.erase()
    saved.restored()
    topic = find_topic(saved.admin, saved.topic)
    assert erased_ends(topic.erasures[-1], topic, 0)[first] == 2**63 - 1
    assert (saved.back_up().problems, saved.files_with_name()) == ([], [])


def test_many_erasures_are_restored_in_few_requests(saved, monkeypatch):
    saved.admin.erase_records(saved.topic, keys=[b"%d" % number for number in range(KEYS_MAX)])
    saved.back_up()
    with BackupFolder(saved.folder, create=False) as folder:
        whole = folder.load()
        (topic,) = whole.topics
        topic.erasures += tuple(make_erasure(str(n), [(0, 0)], [b"%d" % n], salt="topic") for n in range(1000))
        folder.save(whole)
    commits, commit = [], erase_operations.commit
    monkeypatch.setattr(erase_operations, "commit", lambda *given: commits.append(1) or commit(*given))
    saved.restored()
    assert (erasure_ids(saved), len(commits) < 10) == ([erasure.id for erasure in topic.erasures], True)


def test_too_many_keys_are_refused_with_the_way_out(saved, monkeypatch):
    many = [b"%d" % number for number in range(3 * KEYS_MAX)]
    with pytest.raises(InvalidRequest, match="at most 10,000 keys; erase them in several steps"):
        saved.admin.erase_records(saved.topic, keys=many)
    monkeypatch.setattr(erase_operations, "MANY_ERASURES_LEVEL", 99)  # as before `finish-upgrade`
    with pytest.raises(InvalidRequest, match="at most 3,600 keys; erase them in several steps"):
        saved.admin.erase_records(saved.topic, keys=many[:3601])
    saved.admin.erase_records(saved.topic, keys=[NAME], once="fix")
    monkeypatch.undo()
    saved.admin.erase_records(saved.topic, keys=[NAME], once="fix")
    assert [erasure.name for erasure in find_topic(saved.admin, saved.topic).erasures] == [None]


def test_an_erasure_that_is_undone_stays_undone(saved):
    saved.erase()
    saved.admin.delete_topic(saved.topic)
    listed, advice = restore(saved.servers, saved.folder, [saved.topic], undo_erasures=True).notes
    assert ("whose records are back" in listed, "do not get its records back" in advice) == (True, True)
    assert (keys(saved.records()), erasure_ids(saved)) == ([NAME, b"a", b"b"], [])
    saved.back_up()
    assert keys(saved.restored()) == [NAME, b"a", b"b"]


@pytest.mark.parametrize("undoes_first", [False, True])
def test_an_interrupted_restore_cannot_change_its_mind(saved, monkeypatch, undoes_first):
    def interrupt(*_):
        raise Killed

    saved.erase()
    with monkeypatch.context() as patch, pytest.raises(Killed):  # noqa: PT012
        patch.setattr(restore_job._RestoreJob, "_open_all", interrupt)
        saved.restored(undo_erasures=undoes_first)
    with pytest.raises(InvalidRequest, match="began with other erasures"):
        restore(saved.servers, saved.folder, [saved.topic], undo_erasures=not undoes_first)
    restore(saved.servers, saved.folder, [saved.topic], undo_erasures=undoes_first)
    assert (NAME in keys(saved.records())) == undoes_first


def test_the_next_backup_applies_the_erasures_of_a_deleted_topic(saved):
    saved.erase()
    saved.admin.delete_topic(saved.topic)
    saved.admin.create_topic(saved.topic)
    assert (saved.back_up().problems, saved.files_with_name()) == ([], [])


def test_a_restored_cluster_takes_over_its_backup_and_prunes_no_topic_that_it_lacks(saved, tmp_path):
    other = f"{saved.topic}-other"
    saved.admin.create_topic(other)
    with Producer(saved.servers) as producer:
        producer.send(other, b"only copy", b"k")
    backup(saved.servers, saved.folder, [other])
    with running_node(tmp_path / "new") as new, Admin(new.servers, timeout=PATIENCE) as admin:
        with pytest.raises(BackupError, match="no topic that was restored from it"):
            backup(new.servers, saved.folder, take_over=True)
        restore(new.servers, saved.folder, [saved.topic])
        with pytest.raises(BackupError, match="back up once with --take-over"):
            backup(new.servers, saved.folder)
        admin.erase_records(saved.topic, keys=[NAME])
        report = backup(new.servers, saved.folder, take_over=True)
        assert report.notes == [f"these topics were not restored, and stay in the backup, even with --prune: {other}"]
        assert (report.problems, saved.files_with_name()) == ([], [])
        with pytest.raises(BackupError, match="give another folder"):
            saved.back_up()
        backup(new.servers, saved.folder, prune=True)
        assert [(one.name, one.is_inherited) for one in saved.manifest().topics] == [
            (other, True),
            (saved.topic, False),
        ]
        restore(new.servers, saved.folder, [other])
        assert [record[4] for record in records(new.servers, other)] == [b"only copy"]


# The decisions alone ---


def saved_topic(topic_id, *ancestors, erasures=()):
    copy = manifest.SavedPartition(0, "topics/t/0", end_offset=10)
    return manifest.SavedTopic("t", topic_id, {}, [copy], ancestors=ancestors, erasures=erasures)


def deleted(topic_id, *ancestors, end=7):
    return DeletedTopic("t", topic_id, ancestors, (make_erasure(f"in {topic_id}", [(end, 2)], [NAME]),))


A = Ancestor("a", end_offsets=(4,))


@pytest.mark.parametrize(
    ("topic", "is_same_cluster", "ends"),
    [
        (saved_topic("a"), True, {"in a": 7, "in b": 2**63 - 1, "in c": 2**63 - 1}),
        (saved_topic("b", A), True, {"in b": 7, "in c": 2**63 - 1}),
        (saved_topic("c", A), True, {"in c": 7}),
        (saved_topic("elsewhere", A), False, {}),
    ],
)
def test_the_erasures_of_later_topics_count_and_those_of_earlier_or_unrelated_ones_do_not(topic, is_same_cluster, ends):
    cluster = MetadataReply(deleted_topics=[deleted("a"), deleted("b", A), deleted("unrelated"), deleted("c", A)])
    later = later_erasures(topic, successors_of(topic, cluster), is_same_cluster=is_same_cluster)
    assert {erasure.id: erasure.ends[0][0] for erasure in later} == ends


def test_another_clusters_erasure_reaches_only_the_records_that_it_had():
    (erasure,) = later_erasures(saved_topic("a"), [deleted("b", A)], is_same_cluster=False)
    assert (erasure.ends[0][0], carried_over(erasure, "a").made_in) == (4, Ancestor("b", end_offsets=(7,)))


@pytest.mark.parametrize(("epoch", "left"), [(0, [2, 3]), (1, [])], ids=["a correction", "lost records"])
def test_saved_records_behind_an_erasures_end_go_only_if_an_election_lay_between(epoch, left):
    topic = saved_topic("a", erasures=(make_erasure("e", [(2, epoch)], [NAME]),))
    ((piece, _),) = erased_files.without_erased(topic, 0, [(memoryview(batches([NAME] * 4, 0)), 4)])
    assert [offset for batch in single_batches(piece, iter_batches(piece)) for offset in batch.records(0)[0]] == left


def test_a_view_does_not_count_as_having_followed_what_its_saved_rows_have_not():
    ids = ["follows-1", "follows-2", "random"]
    topic = saved_topic("a", erasures=tuple(make_erasure(one, [(5, 0)]) for one in ids))
    topic.partitions[0].compacted = "follows-1"
    assert [erasure.id for erasure in erased_files._erasures_to_restore(topic)] == ["follows-1", "random"]


@pytest.mark.parametrize(
    ("end", "epoch", "erased", "omitted", "counts"),
    [
        pytest.param(5, 1, "follows-1", [], True, id="the backup has removed the old rows"),
        pytest.param(10, 2, "follows-1", [], True, id="no row since an election"),
        pytest.param(5, 1, "", [], False, id="the backup was interrupted"),
        pytest.param(11, 1, "follows-1", [], False, id="the new rows are not saved"),
        pytest.param(9, 1, "follows-1", [(8, 10)], False, id="the new rows lie behind the cut"),
        pytest.param(5, 2, "follows-1", [], False, id="the cluster has lost saved rows"),
    ],
)
def test_a_view_counts_as_having_followed_before_the_nodes_have_compacted(end, epoch, erased, omitted, counts):
    topic = saved_topic("a", erasures=(make_erasure("follows-1", [(end, epoch)]),))
    topic.erased, topic.partitions[0].epoch, topic.partitions[0].omitted = erased, 1, omitted
    assert bool(erased_files._erasures_to_restore(topic)) == counts


def test_the_list_of_erasures_stays_short():
    customers = [make_erasure(str(number), (), [b"%d" % number]) for number in range(1000)]
    assert describe_erasures([*customers, make_erasure("e", (), since=0, once="fix")]) == (
        "1 key (1,000 times); all keys from 1970-01-01T00:00:00.000Z with --once, whose load has to be repeated"
    )
    assert describe_erasures([make_erasure("e", (), until=day) for day in range(50)]).endswith("; and 30 more")
