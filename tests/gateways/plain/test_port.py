"""The plain port of a node with keys."""

# ruff: noqa: F811

from __future__ import annotations

import itertools
import random
import subprocess
import sys

import pytest
import zmq
from gateways.plain.callers import KEYS, NAMES, admin, ann, attempts, connect, forged, node, topic  # noqa: F401
from msgspec.structs import replace

from zbroker import Producer
from zbroker.client.admin.batch_client import BatchClient
from zbroker.gateways.plain.tokens import COUNTER_MAX, Cursor, Ticket, parse_token
from zbroker.protocol import frames as wire
from zbroker.protocol import messages
from zbroker.shared.security.keys import read_key
from zbroker.testing.nodes import free_ports, running_node

pytestmark = pytest.mark.processes


def test_a_ticket_stores_once_and_only_its_own_records(connect, topic):
    writer = connect("writer")  # the port compares with its own key
    ticket = writer.token("ticket", topic)
    request = "produce", ticket, "a", "1", "d", "2", "a", "3"
    reply = writer.ask(*request)
    assert reply[2:] == [b"1 0", b"0 0", b"1 1"]
    assert writer.ask(*request) == reply
    assert writer.ask("produce", ticket, "d", "other")[:2] == [b"error", b"conflict"]
    assert writer.ask("produce", ticket, "a", "1")[:2] == [b"error", b"conflict"]
    assert writer.ask("produce", reply[1], "d", "4")[2:] == [b"0 1"]
    assert writer.ask("produce", ticket, "d", "2")[:2] == [b"error", b"conflict"]


def test_deleted_records_are_a_gap_and_cannot_be_compared(ann, admin, topic):
    cursor = ann.token("consume", topic)
    request = "produce", ann.token("ticket", topic), "d", "1"
    ann.token(*request)
    ann.token("produce", topic, "d", "2")
    admin.delete_records(topic, 0, 1)
    assert ann.ask(*request)[::2] == [b"warning", b"outcome_unknown"]
    reply = ann.ask("fetch", cursor)
    assert reply[::2] == [b"warning", b"deleted"]
    assert ann.read(reply[1], 1)[1] == [b"2"]


@pytest.mark.parametrize("field", ["cluster_id", "topic_id"])
def test_a_foreign_ticket_whose_id_may_be_in_use_gets_a_new_id(ann, topic, field):
    ticket = forged(ann.token("ticket", topic), Ticket, producer_id=7)
    ann.token("produce", ticket, "d", "same")
    request = "produce", forged(ticket, Ticket, **{field: "other"}), "d", "same"
    reply = ann.ask(*request)
    assert reply[::2] == [b"warning", b"topic_changed"]
    assert ann.ask(*request) == reply
    assert ann.ask("produce", reply[1], "d", "next")[2:] == [b"0 2"]


@pytest.mark.parametrize("field", ["cluster_id", "topic_id"])
def test_a_repeated_request_with_a_foreign_ticket_is_stored_once(ann, topic, field):
    ticket = forged(ann.token("ticket", topic), Ticket, counter=40, written={0: (900, 3)})
    for origin in ("former", "other"):  # so the port has no kept reply, as another node's port has none
        reply = ann.ask("produce", forged(ticket, Ticket, **{field: origin}), "d", "same")
        assert reply[::2] == [b"warning", b"topic_changed"]
    assert ann.ask("produce", reply[1], "d", "next")[2:] == [b"0 1"]


@pytest.mark.parametrize("acknowledged", [(5, 0), (1, 3)], ids=["offset", "epoch"])
def test_a_writer_hears_of_its_lost_records(ann, topic, acknowledged):
    ticket = ann.token("produce", ann.token("ticket", topic), "d", "1")
    assert parse_token(ticket, Ticket).written == {0: (1, 0)}
    reply = ann.ask("produce", forged(ticket, Ticket, written={0: acknowledged}), "d", "2")
    assert reply[::2] == [b"warning", b"diverged"]
    assert ann.ask("produce", reply[1], "d", "3")[2:] == [b"0 2"]


def test_an_open_transaction_holds_up_no_repeated_write(ann, node, topic):
    with Producer(node.servers, key=node.key, transactional_id=topic) as producer, producer.transaction() as tx:
        tx.send(topic, b"open", key=b"d")
        producer.flush()
        request = "produce", ann.token("ticket", topic), "d", "1"
        assert ann.ask(*request)[2:] == ann.ask(*request)[2:] == [b"0 1"]


@pytest.mark.long
def test_a_rate_doubles_no_write_without_a_ticket(connect, node, admin, topic):
    admin.add_user("slow", node.config.with_name("slow.key"), write="t*", rate="2KiB/s")
    slow = connect("slow")
    for offset in range(3):
        assert slow.ask("produce", topic, "d", "x" * 9000)[2:] == [b"0 %d" % offset]


def test_a_request_far_above_the_rate_is_not_repeated_without_a_ticket(connect, node, admin, topic):
    admin.add_user("hasty", node.config.with_name("hasty.key"), write="t*", rate="2KiB/s")
    reply = connect("hasty").ask("produce", topic, "d", "x" * 9000, "a", "x" * 9000)
    assert reply[0] == b"warning"
    assert b"write with a ticket" in reply[3]
    assert reply[4] in (b"0", b"1")


@pytest.mark.long
def test_a_request_far_above_the_rate_is_stored_with_a_ticket(connect, node, admin, topic):
    admin.alter_topic(topic, partitions=12)
    admin.add_user("patient", node.config.with_name("patient.key"), write="t*", rate="2KiB/s")
    patient = connect("patient")
    records = [frame for key in range(50) for frame in (str(key), "x" * 1000)]
    patient.token("produce", patient.token("ticket", topic), *records)
    assert sum(one.end_offset for one in admin.describe_topic(topic).partitions) == 50


def test_the_last_counter_is_followed_by_a_new_producer_id(ann, topic):
    ticket = forged(ann.token("ticket", topic), Ticket, counter=COUNTER_MAX)
    assert ann.ask("produce", ann.token("produce", ticket, "d", "1"), "d", "2")[2:] == [b"0 1"]


def test_error_means_that_nothing_was_stored(ann, admin, topic):
    admin.set_schema(topic, {"type": "object"})
    ticket = ann.token("ticket", topic)
    assert ann.ask("produce", ticket, "a", "{}", "a", "x")[:2] == [b"error", b"invalid_record"]
    reply = ann.ask("produce", ticket, "a", "{}", "d", "{}", "a", "x")
    assert reply[::2] == [b"warning", b"invalid_record", b"0 2"]
    assert reply[3].endswith(b"correct the record at index 2")
    assert ann.ask("produce", reply[1], "a", "{}", "d", "{}")[2:] == [b"1 0", b"0 1"]


@pytest.mark.parametrize("misfits", [set(), {7}])
def test_combined_writes_have_their_own_outcomes(connect, ann, admin, topic, misfits):
    admin.set_schema(topic, {"type": "object"})
    dealer = connect("ann", kind=zmq.DEALER).socket
    values = [b"x" if number in misfits else b'{"n":%d}' % number for number in range(20)]
    for value in values:
        dealer.send_multipart([value, b"", b"produce", topic.encode(), b"d", value])
    replies = [dealer.recv_multipart() for _ in values]
    _, stored = ann.read(ann.token("consume", topic, "from=earliest"), len(values) - len(misfits))
    for value, _, status, _, place in replies:
        assert status == b"error" if value == b"x" else place == b"0 %d" % stored.index(value)


def test_added_partitions_double_nothing_and_are_read_whole(ann, admin, topic):
    follower = ann.token("consume", topic)
    member = "consume", topic, f"group={topic}", "name=n"
    ann.token("fetch", ann.token(*member))
    request = "produce", ann.token("ticket", topic), "a", "1"
    ann.token(*request)
    admin.alter_topic(topic, partitions=4)
    ticket = ann.token("ticket", topic)
    assert ann.ask(*request)[2:] == [b"1 0"]
    assert ann.ask("produce", ticket, "a", "2")[2:] == [b"3 0"]
    for cursor in (follower, ann.token(*member)):
        assert sorted(ann.read(cursor, 2)[1]) == [b"1", b"2"]


def test_the_long_form_has_timestamps_headers_and_tombstones(ann, topic):
    cursor = ann.token("consume", topic, "form=long")
    ticket = ann.token("ticket", topic, "form=long")
    rest = "d", "v", "unit=%FF%26&flag&empty=", "5 deleted", "d", "", ""
    for _ in range(2):
        ann.token("produce", ticket, "7", *rest)
    assert ann.ask("produce", ticket, "8", *rest)[:2] == [b"error", b"conflict"]
    expected = [b"0 0 7", b"d", b"v", b"unit=%FF%26&flag&empty=", b"0 1 5 deleted", b"d", b"", b""]
    assert ann.ask("fetch", cursor)[2:] == expected


def test_a_cursor_notices_another_history(ann, topic):
    ann.token("produce", topic, "d", "1")
    cursor = ann.token("consume", topic)
    ann.token("produce", topic, "d", "2")
    offset, fingerprint, since, epoch = parse_token(cursor, Cursor).positions[0]
    assert epoch >= 0
    other = forged(cursor, Cursor, positions={0: (offset, fingerprint ^ 1, since, epoch)})
    assert ann.ask("fetch", other)[::2] == [b"warning", b"diverged"]
    reply = ann.ask("fetch", forged(cursor, Cursor, topic_id="other"))
    assert reply[::2] == [b"warning", b"topic_changed"]
    assert ann.read(reply[1], 2)[1] == [b"1", b"2"]


def test_a_member_commits_its_start_and_each_reply_with_the_epoch(ann, admin, topic):
    def committed():
        return next((one.offset, one.leader_epoch) for one in admin.committed(topic) if one.partition == 0)

    ann.token("produce", topic, "d", "old")
    cursor = ann.token("consume", topic, f"group={topic}", "max=1", "from=latest")
    ann.token("produce", topic, "d", "1", "d", "2")
    cursor = ann.token("fetch", cursor)
    assert committed() == (1, 0)
    cursor, values = ann.read(cursor, 2)
    assert (values, committed()) == ([b"1", b"2"], (2, 0))
    assert ann.ask("leave", cursor) == ann.ask("leave", cursor) == [b"ok"]
    assert committed() == (3, 0)
    assert ann.ask("fetch", cursor)[::2] == [b"warning", b"member_fenced"]


def test_the_later_program_keeps_a_name(ann, topic):
    member = "consume", topic, f"group={topic}", "name=n"
    joining = ann.token(*member)
    earlier = ann.token("fetch", joining)
    later = ann.token("fetch", ann.token(*member))
    assert ann.ask("fetch", earlier)[:2] == [b"error", b"member_fenced"]
    ann.socket.send_multipart([b"fetch", joining])  # as from a node that was frozen
    assert ann.socket.recv_multipart()[:2] == [b"again", b"not_ready"]
    ann.token("produce", topic, "d", "1")
    assert ann.read(later, 1)[1] == [b"1"]


def test_an_assignment_is_repeated_while_the_cursor_lacks_it(ann, topic):
    cursor = ann.token("fetch", ann.token("consume", topic, f"group={topic}"))
    for _ in range(3):
        assert parse_token(ann.token("fetch", forged(cursor, Cursor, positions={})), Cursor).positions.keys() == {0, 1}


def test_no_right_follows_from_a_token_or_from_kept_records(connect, ann, admin, topic):
    ann.token("produce", topic, "d", "1", "d", "2")
    cursor = ann.token("consume", topic, "from=earliest", "max=1")
    ann.read(cursor, 2)
    gone = connect("gone")
    following, _ = gone.read(cursor, 1)
    admin.create_topic("secret")
    secret_id = parse_token(connect("cluster").token("consume", "secret"), Cursor).topic_id
    for caller, *request in [
        (gone, "ticket", topic),
        (connect("writer"), "consume", topic, "from=earliest"),
        (connect("writer"), "fetch", cursor),
        (connect("writer"), "fetch", following),
        (gone, "produce", ann.token("ticket", topic), "", "v"),
        (gone, "fetch", ann.token("consume", topic, f"group={topic}")),
        (ann, "consume", topic, "group=other"),
        (ann, "fetch", forged(cursor, Cursor, topic="secret", topic_id=secret_id)),
    ]:
        assert caller.ask(*request)[:2] == [b"error", b"forbidden"]
    admin.remove_user("gone")
    assert any(gone.ask("fetch", following)[:2] == [b"error", b"key_refused"] for _ in attempts())
    ann.token("produce", topic, "d", "3")


def test_only_the_clusters_key_acts_for_a_user(connect, node):
    key = read_key(node.config.with_name("writer.key")).pair.public
    head = wire.encode(messages.AsUser(id=5, key=key, request=messages.Metadata(topics=[])))
    assert wire.decode_reply(connect("ann", node.servers).ask(head)[0]).code == "forbidden"
    reply = wire.decode_reply(connect("cluster", node.servers).ask(head)[0])
    assert (reply.id, reply.user) == (5, "writer")


@pytest.mark.parametrize("members", [0, 1, pytest.param(2, marks=pytest.mark.long)])
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 4))])
def test_lost_replies_lose_and_double_nothing(ann, topic, seed, members):
    chance = ann.chance = random.Random(seed)
    options = [f"group={topic}"] if members else []
    cursors = [ann.token("consume", topic, "max=7", *options) for _ in range(members or 1)]
    ticket = ann.token("ticket", topic)
    written = [(chance.choice([*KEYS, b""]), b"%d" % number) for number in range(60)]
    for at in range(0, len(written), 4):
        ticket = ann.token("produce", ticket, *itertools.chain(*written[at : at + 4]))
    read = []
    for turn, _ in enumerate(attempts()):
        at = turn % len(cursors)
        status, cursors[at], *records = ann.ask("fetch", cursors[at])
        assert status == b"ok", records
        read += zip(records[1::3], records[2::3], strict=True)
        if len(read) >= len(written):
            break
    assert sorted(read, key=lambda record: record[0]) == sorted(written, key=lambda record: record[0])
    ends = parse_token(ann.token("consume", topic), Cursor).positions.values()
    assert sum(end[0] for end in ends) == len(written)
    assert all(ann.ask("leave", cursor) == [b"ok"] for cursor in cursors)


@pytest.mark.long
def test_a_port_on_a_device_acts_as_its_user(connect, node, topic):
    address = f"127.0.0.1:{free_ports(1)}"
    options = ["--listen", address, "--servers", node.servers, "--key", node.config.with_name("writer.key")]
    with subprocess.Popen([sys.executable, "-m", "zbroker", "plain", *options], stderr=subprocess.PIPE) as process:
        try:
            caller = connect("", address)
            request = "produce", caller.token("ticket", topic), "d", "1"
            assert caller.ask(*request)[2:] == [b"0 0"]
            assert caller.ask(*request)[::2] == [b"warning", b"outcome_unknown"]
            assert caller.ask("consume", topic)[:2] == [b"error", b"forbidden"]
        finally:
            process.terminate()
        assert b"Traceback" not in process.communicate()[1]
    assert process.returncode == 0


@pytest.mark.long
def test_a_backlog_beyond_the_kept_records_is_read_whole(ann, admin):
    topic = admin.create_topic(next(NAMES), partitions=16).name
    written = [b"%01000d" % number for number in range(16_000)]
    for key in range(16):
        ann.token("produce", topic, *itertools.chain(*((str(key), value) for value in written[key::16])))
    assert sorted(ann.read(ann.token("consume", topic, "from=earliest"), len(written))[1]) == written


@pytest.mark.long
def test_tokens_outlive_the_node_and_have_each_records_epoch(connect, tmp_path):
    with running_node(tmp_path, key="", plain=True) as node:
        with BatchClient(node.servers, key="") as admin:
            admin.create_topic("t")
        caller = connect("", node.plain)
        cursor = caller.token("consume", "t", "max=1")
        request = "produce", caller.token("ticket", "t"), "", "1"
        caller.token(*request)
        node.kill()
        node.start()
        caller = connect("", node.plain)
        caller.token("produce", caller.token(*request), "", "2")
        epochs = []
        for expected in (b"1", b"2"):
            cursor, values = caller.read(cursor, 1)
            assert values == [expected]
            epochs.append(parse_token(cursor, Cursor).positions[0][3])
        assert 0 == epochs[0] < epochs[1]


def test_only_a_group_starts_at_the_earliest_record_by_default(ann, topic):
    ticket = ann.token("produce", ann.token("ticket", topic), "a", "old")
    starts = {(f"group={topic}1",): b"old", (f"group={topic}2", "from=latest"): b"new", (): b"new"}
    cursors = {options: ann.token("consume", topic, "max=1", *options) for options in starts}
    ann.token("produce", ticket, "a", "new")
    assert {options: ann.read(cursor, 1)[1][0] for options, cursor in cursors.items()} == starts


def test_the_short_form_says_once_that_it_leaves_out_further_parts(node, ann, topic):
    cursor = ann.token("consume", topic, "from=earliest", "max=1")
    with Producer(node.servers, key=node.key) as producer:
        producer.send(topic, b"0", b"a", headers={"unit": b"C"}).result(60)
        cursor, values = ann.read(cursor, 1)
        producer.send_many(topic, [b"1", b"2"], [b"a", b"a"], headers={"zmq.frame": b"\xff"}).result(60)
    for _ in attempts():
        status, cursor, *rest = ann.ask("fetch", cursor)
        if rest:
            break
    assert (status, rest[0], b"form=long" in rest[1]) == (b"warning", b"parts_omitted", True)
    assert values + ann.read(cursor, 2)[1] == [b"0", b"1", b"2"]

    cursor = ann.token("consume", topic, "from=earliest", "form=long")
    headers = []
    for _ in attempts():
        status, cursor, *records = ann.ask("fetch", cursor)
        assert status == b"ok"
        headers += records[3::4]
        if len(headers) == 3:
            break
    assert headers == [b"unit=C", b"zmq.frame=%FF", b"zmq.frame=%FF"]


def large_records(count):
    """Returns the frames of records for partition 0, of which a batch of 64 KiB takes one."""
    return [frame for number in range(count) for frame in (b"d", b'{"n":%d,"x":"%b"}' % (number, b"x" * 40_000))]


def test_a_request_above_max_batch_is_stored_once_and_in_order(ann, admin, topic):
    admin.alter_topic(topic, max_batch="64KiB")
    records = large_records(8)
    request = "produce", ann.token("ticket", topic), "a", "small", *records
    _, ticket, *places = ann.ask(*request)
    assert places == [b"1 0", *(b"0 %d" % offset for offset in range(8))]
    _, same, *repeated = ann.ask(*request)
    assert (same, repeated[:2], repeated[-5:]) == (ticket, [b"1 0", b"0 -1"], places[-5:])
    stored = ann.drain(ann.token("consume", topic, "until=latest"))
    stored.remove(b"small")
    assert stored == records[1::2]
    assert ann.ask(*request[:2], *records[:-2], "d", "x" * 40_000)[0] != b"ok"
    assert b"with a ticket" in ann.ask("produce", topic, *records)[2]


def test_another_port_completes_a_request_whose_port_has_died_between_pieces(ann, admin, topic):
    admin.alter_topic(topic, max_batch="64KiB")
    ticket, records = ann.token("ticket", topic), large_records(9)
    ann.token("produce", ticket, *records[:14])
    assert ann.ask("produce", ticket, *records)[-3:] == [b"0 6", b"0 7", b"0 8"]
    assert ann.drain(ann.token("consume", topic, "until=latest")) == records[1::2]


def test_a_refused_piece_refuses_only_the_later_records_of_its_partition(ann, admin, topic):
    admin.alter_topic(topic, max_batch="64KiB")
    admin.set_schema(topic, {"type": "object"})
    records = large_records(4)
    records[3] = b"x" * 40_000
    request = "produce", ann.token("ticket", topic), *records, "a", "{}"
    for _ in range(2):
        reply = ann.ask(*request)
        assert reply[::2] == [b"warning", b"invalid_record", b"1 2 3"]
        assert reply[3].endswith(b"correct the record at index 1")
    assert ann.ask("produce", reply[1], "d", "{}")[2:] == [b"0 1"]


def fence(caller, cursor):
    """Ends a member's session as its timeout would, and returns the cursor of the warning."""
    member = parse_token(cursor, Cursor).member
    caller.ask("leave", forged(cursor, Cursor, member=replace(member, uncommitted=set())))
    status, cursor, code, _ = caller.ask("fetch", cursor)
    assert (status, code) == (b"warning", b"member_fenced")
    return cursor


def test_a_fenced_member_keeps_its_progress_and_finds_its_pace(ann, topic):
    values = [b"%d" % number for number in range(40)]
    ann.token("produce", topic, *itertools.chain(*((b"d", value) for value in values)))
    cursor, read = ann.read(ann.token("consume", topic, f"group={topic}", "max=8"), 8)
    cursor, sizes = fence(ann, cursor), []
    while len(read) < len(values):
        cursor, more = ann.read(cursor, 1)
        read += more
        sizes.append(len(more))
    assert (read, sizes) == (values, [2, 3, 4, 6, 8, 8, 1])


def test_a_fenced_member_follows_the_offset_that_another_member_has_moved(ann, topic):
    ann.token("produce", topic, *itertools.chain(*(("d", str(number)) for number in range(9))))
    cursor = fence(ann, ann.read(ann.token("consume", topic, f"group={topic}", "max=2"), 2)[0])
    ann.ask("leave", ann.read(ann.token("consume", topic, f"group={topic}", "max=5"), 5)[0])
    assert ann.read(cursor, 1)[1] == [b"5"]


def test_a_program_without_the_key_is_logged_once_with_its_address(connect, ann, node, topic):
    def count_lines():
        connect("")
        ann.token("ticket", topic)
        return node.said().count("a program at 127.0.0.1 connects to the plain port")

    ann.token("ticket", topic)
    assert "connects to the plain port" not in node.said()
    assert any(count_lines() for _ in attempts())
    assert [count_lines() for _ in range(5)] == [1] * 5
