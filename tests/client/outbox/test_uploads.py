"""What becomes of an outbox's records, case by case, in simulated time."""

from __future__ import annotations

import contextlib
import json
import shutil
import sqlite3

import pytest
from client.outbox.devices import Site, logged, numbers

from zbroker.client.outbox import contents
from zbroker.client.outbox.store import StoreDamaged, StoreFailed
from zbroker.client.producer.partitioner import partition_of
from zbroker.errors import BufferFull, DeliveryTimeout, MessageTooLarge
from zbroker.protocol.batch import read_header
from zbroker.protocol.messages import ProduceReply, TopicSchema

INTEGERS = TopicSchema(json.dumps({"type": "integer"}))


@pytest.fixture
def site(tmp_path):
    with Site(tmp_path) as site:
        yield site


def put_all(device, values, **options):
    for value in values:
        device.put(value, **options)
    device.flush()


def refused(device):
    return [(each.record.value, each.reason) for each in device.store.read_refused("t")]


def lose_reply(site, device, values, **options):
    """Has the cluster store records, and the device not hear of it."""
    device.reply_loss = 1.0
    put_all(device, values, **options)
    site.cluster.run_until(lambda: device.lost_replies, 10)


def change_file(path, statement):
    with contextlib.closing(sqlite3.connect(path)) as database, database:
        database.execute(statement)


@pytest.mark.parametrize("codec", range(3))
def test_records_that_were_saved_offline_arrive_as_they_were_given(site, codec):
    site.alter(settings={"partitions": 3})
    device = site.start_device(offline=True)
    device.put(b"a" * 500, b"key", timestamp=5, headers=(("unit", b"m"), ("none", None)))  # a clock that was never set
    device.put(None, b"key", timestamp=4_000_000_000_000)
    device.put(b"", b"key", partition=2, timestamp=7)
    device.flush()
    device.cut_power()
    site.start_device(codec=codec).drain()
    home = partition_of(b"key", 3)
    assert home != 2
    assert [row[1:] for row in site.stored()] == [
        (home, 5, b"key", b"a" * 500, (("unit", b"m"), ("none", None))),
        (home, 4_000_000_000_000, b"key", None, ()),
        (2, 7, b"key", b"", ()),
    ]


def test_records_without_keys_take_turns_at_the_partitions(site):
    site.alter(settings={"partitions": 3})
    device = site.start_device()
    for value in numbers(0, 3):
        device.put(value)
        device.drain()
    assert [row[1] for row in site.stored()] == [0, 1, 2]


def test_a_batch_without_a_reply_is_recognised_after_a_reboot_and_added_partitions(site):
    device = site.start_device()
    lose_reply(site, device, numbers(0, 5), key=b"a")
    device.cut_power()
    site.alter(settings={"partitions": 4})
    device = site.start_device()
    put_all(device, numbers(5, 10), key=b"a")
    device.drain()
    assert device.duplicates == 1
    assert [(row[1], row[4]) for row in site.stored()] == [(0 if n < 5 else 3, b"%d" % n) for n in range(10)]


def test_two_devices_from_one_disk_image_lose_and_double_nothing(site):
    site.alter(settings={"max_batch": "1KiB"})
    in_image = [value.ljust(400) for value in numbers(0, 6)]  # three batches
    master = site.start_device()
    lose_reply(site, master, in_image)
    master.cut_power()
    shutil.copy(site.folder / "outbox.db", site.folder / "clone.db")
    first = site.start_device()
    first.drain()
    second = site.start_device("clone.db")  # its first batches are fenced by now
    for number in range(10):
        first.put(b"first %d" % number)
        second.put(b"second %d" % number)
        first.drain()
        second.drain()
    own = [b"%b %d" % (name, number) for name in (b"first", b"second") for number in range(10)]
    assert sorted(site.values()) == sorted(in_image + own)


@pytest.mark.slow
def test_a_lone_record_takes_one_commit_and_its_batch_leaves_after_an_idle_second(site):
    device = site.start_device()
    device.put(b"first")
    device.drain()
    before = device.store.commits
    for value in numbers(0, 5):
        device.put(value)
        device.drain()
    assert (device.store.commits - before, device.store.rows("sending")) == (5, 1)
    site.cluster.run(1.1)
    assert (device.store.commits - before, device.store.rows("sending")) == (6, 0)
    site.cluster.run(60)
    assert device.store.commits - before == 6


def test_closing_deletes_the_stored_batches(site):
    device = site.start_device()
    device.put(b"1")
    device.drain()
    device.close()
    assert site.start_device().store.rows("sending") == 0


def test_a_new_producer_id_is_taken_before_the_epochs_run_out(site):
    device = site.start_device()
    device.put(b"0")
    device.drain()
    encoder = device.loop.encoder
    first_id = encoder.producer_id
    encoder.batch_count = contents.BATCHES_MAX - 1
    for value in numbers(1, 4):
        device.put(value)
        device.drain()
    assert encoder.producer_id != first_id
    assert encoder.batch_count == 2
    assert site.values() == numbers(0, 4)


# Refusals ---


def test_misfits_are_set_aside_and_later_batches_of_their_partition_are_not_taken_for_stored(site, caplog):
    site.alter(schema=INTEGERS, settings={"max_batch": "1KiB"})
    values = [b'"a"', *numbers(0, 300), b'"b"', *numbers(300, 600)]
    device = site.start_device()
    put_all(device, values)
    device.drain()
    assert site.values() == numbers(0, 600)
    assert [value for value, _ in refused(device)] == [b'"a"', b'"b"']
    assert "does not fit the schema of topic 't'" in refused(device)[0][1]
    (line,) = logged(caplog)
    assert "has set aside 1 record for 't': the record does not fit the schema" in line
    device.close()
    assert len(logged(caplog)) == 2, "the second refusal came within a minute, and is reported at the end"


def test_records_that_no_leader_would_take_are_refused_on_the_device(site):
    site.alter(settings={"max_batch": "1KiB"})
    device = site.start_device()
    device.put(b"1")
    device.put(b"x" * 100_000)  # a node closes the connection at a far too large frame
    device.put(b"elsewhere", partition=1)
    device.put(b"2")
    sizes = []
    send = device.send
    device.send = lambda node, frames: (sizes.append(len(frames[-1])), send(node, frames))
    device.drain()
    assert site.values() == [b"1", b"2"]
    assert max(sizes) <= 1024
    too_large, misplaced = sorted(reason for _, reason in refused(device))
    assert "more than the 1024 that topic 't' takes (max_batch)" in too_large
    assert "no partition 1" in misplaced


def test_a_saved_batch_is_cut_again_if_max_batch_was_lowered(site):
    device = site.start_device()
    device.put(b"0")
    device.drain()
    site.cluster.isolate(device.name)
    put_all(device, [*numbers(1, 400), b"x" * 2000, b"400"])
    site.alter(settings={"max_batch": "1KiB"})
    site.cluster.heal()
    device.drain()
    assert site.values() == numbers(0, 401)
    assert [value for value, _ in refused(device)] == [b"x" * 2000]


def test_a_compacted_topic_takes_the_records_that_have_keys(tmp_path):
    with Site(tmp_path, cleanup="compact") as site:
        device = site.start_device()
        for number, value in enumerate(numbers(0, 6)):
            device.put(value, value if number % 2 else None)
        device.drain()
        assert site.values() == [b"1", b"3", b"5"]
        assert {reason for _, reason in refused(device)} == {
            "the record has no key, which the compacted topic 't' requires"
        }


def test_a_culprit_that_the_refusal_does_not_name_is_found_by_halving(site):
    device = site.start_device()
    for number, value in enumerate(numbers(0, 20)):
        device.put(value, timestamp=10**15 if number == 13 else 1000)
    device.drain()
    assert site.values() == numbers(0, 13) + numbers(14, 20)
    assert [value for value, _ in refused(device)] == [b"13"]


def test_refused_records_stay_until_their_room_is_needed_and_their_loss_is_reported(site, caplog):
    device = site.start_device(limit=100_000)
    values = [value.ljust(900) for value in numbers(0, 150)]
    put_all(device, values[:30], partition=5)
    device.drain()
    assert [value for value, _ in refused(device)] == values[:30]
    for first in range(30, 150, 10):
        put_all(device, values[first : first + 10], partition=5)
        device.drain()
    kept = [value for value, _ in refused(device)]
    assert 50 < len(kept) < 100
    assert kept == values[-len(kept) :]
    device.put(b"fits")
    device.drain()
    assert site.values() == [b"fits"]
    device.close()
    assert "has dropped its oldest refused records" in " ".join(logged(caplog))
    assert 5 <= len(refused(site.start_device(limit=50_000))) < 50


def test_on_a_full_disk_refused_records_give_their_room_up(site, monkeypatch):
    device = site.start_device(limit=100_000)
    values = [value.ljust(900) for value in numbers(0, 30)]
    put_all(device, values, partition=5)
    device.drain()

    def no_room():
        raise OSError("the disk is full")

    monkeypatch.setattr(device.loop.store, "_make_reserve", no_room)
    monkeypatch.setattr(device.loop.store, "_is_reserved", False)
    device.loop._check_room(device.now)
    assert [value for value, _ in refused(device)] == values[-10:]


# Records that wait ---


def test_a_missing_topic_holds_up_no_other_and_is_logged_once_an_hour(site, caplog):
    device = site.start_device()
    device.put(b"early", topic="later")
    put_all(device, numbers(0, 3))
    site.cluster.run(10)
    assert site.values() == numbers(0, 3)
    assert "there is no topic 'later'" in device.loop.upload_trouble()
    topic = device.loop._topics["later"]
    for seconds, lines in ((0, 1), (3500, 1), (3600, 2)):
        topic.send(device.now + seconds)
        assert len(logged(caplog)) == lines
    assert logged(caplog)[0].startswith("the records for 'later' wait in the outbox: there is no topic 'later'")
    site.admin.create_topic("later")
    device.drain()
    assert site.values("later") == [b"early"]


@pytest.mark.slow
def test_an_outage_takes_one_line_of_the_log_and_one_more_at_its_end(site, caplog):
    device = site.start_device()
    device.put(b"0")
    device.drain()
    site.cluster.isolate(device.name)
    for value in numbers(1, 20):
        device.put(value)
        site.cluster.run(20)
    assert device.loop.is_offline
    site.cluster.heal()
    device.drain()
    assert site.values() == numbers(0, 20)
    site.cluster.run(10)  # the upload may end before the request for metadata is repeated
    assert [line[:17] for line in logged(caplog)] == ["no server answers", "a server answers "]


@pytest.mark.slow
def test_a_short_gap_is_logged_only_if_no_server_has_ever_answered(site, caplog):
    device = site.start_device(offline=True)
    for value in numbers(0, 3):
        site.cluster.isolate(device.name)
        device.put(value)
        site.cluster.run(60)
        site.cluster.heal()
        device.drain()
        site.cluster.run(10)
    assert [line[:17] for line in logged(caplog)] == ["no server answers", "a server answers "]


@pytest.mark.slow
def test_rounds_grow_on_a_fast_link_and_are_small_again_after_a_gap(site):
    device = site.start_device(offline=True)
    rounds = []
    write = device.store.write

    def note_round(changes, **options):
        rounds.extend(batch.count for change in changes for batch in change.added)
        return write(changes, **options)

    def upload_backlog():
        site.cluster.isolate(device.name)
        for _ in range(40):
            put_all(device, [bytes(8 << 10)])
        site.cluster.run(70)
        site.cluster.heal()
        device.drain()

    device.store.write = note_round
    upload_backlog()
    assert rounds == [2, 4, 8, 16, 10]
    rounds.clear()
    upload_backlog()
    assert rounds == [1, 2, 4, 8, 16, 9]


@pytest.mark.parametrize("was_sent", [True, False])
def test_batches_for_a_recreated_topic_are_encoded_anew_for_its_partitions(site, caplog, was_sent):
    device = site.start_device()
    device.put(b"old")
    device.drain()
    device.reply_loss = float(was_sent)
    if not was_sent:
        site.admin.delete_topic("t")
        site.cluster.run(1)
    device.put(b"by key", b"a")
    device.put(b"chosen", b"a", partition=0)
    site.cluster.run(0.1)
    device.cut_power()
    if was_sent:
        site.admin.delete_topic("t")
    site.admin.create_topic("t", partitions=4)
    site.start_device().drain()
    assert [(row[1], row[4]) for row in site.stored()] == [(0, b"chosen"), (3, b"by key")]
    assert ["it may then have them twice" in line for line in logged(caplog)] == [True] * was_sent


def test_a_batch_for_another_cluster_is_encoded_anew(site, tmp_path):
    device = site.start_device()
    lose_reply(site, device, [b"1"])
    device.cut_power()
    with Site(tmp_path, seed=1) as other:
        other.start_device().drain()
        assert other.values() == [b"1"]


def test_offsets_that_go_back_are_reported_as_a_loss(site, caplog):
    device = site.start_device()
    put_all(device, numbers(0, 5))
    device.drain()
    on_reply = device.on_reply

    def as_after_an_old_image(node, reply, body):
        if isinstance(reply, ProduceReply):
            reply.base_offset = 2
        on_reply(node, reply, body)

    device.on_reply = as_after_an_old_image
    device.put(b"5")
    device.drain()
    assert logged(caplog)[0].startswith("t/0 has lost acknowledged records, at least the one at offset 4")


# The file ---


@pytest.mark.slow
def test_a_full_outbox_takes_no_records_until_it_has_uploaded_some(site, caplog):
    device = site.start_device(offline=True, limit=100_000)
    with pytest.raises(BufferFull, match=r"is full, at .* \(outbox_bytes\)"):  # noqa: PT012
        for value in numbers(0, 200):
            put_all(device, [value.ljust(1000)])
    saved = device.saved
    assert 70 < len(saved) < 100
    device.cut_power()
    device = site.start_device(limit=100_000, batch_bytes=10_000)
    with pytest.raises(BufferFull):
        device.put(b"too early")
    device.drain()
    device.put(b"more")
    device.drain()
    assert site.values() == [*saved, b"more"]
    assert "takes records again" in logged(caplog)[-1]


def test_a_record_that_is_larger_than_the_outbox_fails_alone(site):
    device = site.start_device(limit=100_000, batch_bytes=5000)
    deliveries = [device.put(value) for value in (b"1", bytes(200_000), b"2")]
    device.drain()
    assert isinstance(deliveries[1].exception(0), MessageTooLarge)
    assert site.values() == [b"1", b"2"]


@pytest.mark.slow
def test_while_the_disk_fails_records_wait_for_delivery_timeout_and_no_batch_is_sent(site):
    device = site.start_device()
    device.put(b"0")
    device.drain()

    def fail(*_changes, **_options):
        raise StoreFailed("disk I/O error")

    device.store.write = fail
    expired = device.put(b"expired")
    site.cluster.run(60)
    with pytest.raises(BufferFull, match=r"cannot be written \(disk I/O error\)"):
        device.put(b"not taken")
    assert not expired.done()
    site.cluster.run(62)
    assert isinstance(expired.exception(0), DeliveryTimeout)
    del device.store.write
    site.cluster.run(2)
    device.put(b"1")
    device.drain()
    assert site.values() == [b"0", b"1"]


def test_damage_that_shows_while_it_runs_begins_a_new_file(site, caplog):
    device = site.start_device(offline=True)
    put_all(device, [b"in the damaged file"])

    def fail_once(*_changes, **_options):
        del device.store.write
        raise StoreDamaged("database disk image is malformed")

    device.store.write = fail_once
    device.put(b"in the buffer")
    device.flush()
    site.cluster.heal()
    device.drain()
    assert site.values() == [b"in the buffer"]
    assert any("is kept as outbox.db.damaged-1" in line for line in logged(caplog))
    assert b"in the damaged file" in (site.folder / "outbox.db.damaged-1").read_bytes()


def test_a_row_that_cannot_be_decoded_does_not_keep_the_device_from_starting(site):
    device = site.start_device()
    lose_reply(site, device, [b"1"])
    device.cut_power()
    change_file(site.folder / "outbox.db", "update sending set chosen = x'c1'")
    assert site.start_device().loop.count == 0
    assert (site.folder / "outbox.db.damaged-1").exists()


@pytest.mark.parametrize(
    "statement",
    [
        "update waiting set topic = cast(x'74ff' as text)",
        "update sending set cluster_id = cast(x'ff' as text)",
        "update sending set count = null",
        "update waiting set number = null",
        "alter table sending rename column chosen to chosem",
    ],
)
def test_a_value_or_a_column_of_the_wrong_kind_is_damage(site, statement, caplog):
    device = site.start_device()
    lose_reply(site, device, [b"sent"])
    put_all(device, [b"waiting"])
    device.cut_power()
    change_file(site.folder / "outbox.db", statement)
    device = site.start_device()
    device.put(b"new")
    device.drain()
    assert site.values() == [b"sent", b"new"]
    assert any("is kept as outbox.db.damaged-1" in line for line in logged(caplog))


def test_rows_with_wrong_bytes_are_reported_and_hold_up_no_others(site, caplog):
    device = site.start_device()
    lose_reply(site, device, [b"sent"])
    for value in (b"1", b"rots", b"3"):
        put_all(device, [value])
    (batch,) = device.loop._topics["t"]._partitions[0].batches
    assert read_header(batch.data).base_sequence == 0
    device.cut_power()
    change_file(site.folder / "outbox.db", "update sending set batch = zeroblob(length(batch))")
    change_file(site.folder / "outbox.db", "update waiting set records = zeroblob(9) where number = 2")
    site.start_device().drain()
    assert site.values() == [b"sent", b"1", b"3"]
    assert ["has lost 1 record for 't' to damage" in line for line in logged(caplog)] == [True, True]
