"""`get`, `put` and locks."""

# ruff: noqa: F811

from __future__ import annotations

import asyncio
import random
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from gateways.plain.callers import NAMES, admin, ann, attempts, connect, forged, node  # noqa: F401

from zbroker import KeyValueTable
from zbroker.errors import Forbidden, MessageTooLarge, Overloaded, WaitTimedOut
from zbroker.gateways.plain import writing
from zbroker.gateways.plain.requests import Put
from zbroker.gateways.plain.tokens import COUNTER_MAX, Revision, Ticket
from zbroker.gateways.reading.client import FetchingClient
from zbroker.gateways.reading.tables import CachedTable, TableMemory
from zbroker.shared.security.keys import read_key

pytestmark = pytest.mark.processes


@pytest.fixture
def table(admin):
    return admin.create_topic(next(NAMES), partitions=1, cleanup="compact").name


@pytest.fixture
def python(node, table):
    with KeyValueTable(node.servers, table, key=node.key) as opened:
        yield opened


def test_a_key_is_created_changed_and_deleted(ann, table, python):
    _, revision = ann.ask("get", table, "k")
    _, ticket, revision = ann.ask("put", ann.token("ticket", table), "k", revision, "1")
    assert python.get("k").value == b"1"
    _, ticket, revision = ann.ask("put", ticket, "k", revision, "")
    assert ann.ask("get", table, "k")[2:] == [b""]
    assert len(ann.ask("put", ticket, "k", revision)) == 3
    assert (python.get("k"), ann.ask("get", table, "k")[2:]) == (None, [])


def test_writes_to_other_keys_refuse_at_most_a_leaders_first_put(ann, table, python):
    ticket = ann.token("ticket", table)
    for _ in range(2):
        revision = ann.token("get", table, "k")
        python.put("other", "x")
        _, ticket, *stored = ann.ask("put", ticket, "k", revision, "1")
    assert stored


def test_a_repeated_put_has_its_first_outcome(ann, table, python):
    absent = ann.token("get", table, "k")
    winner, loser = (("put", ann.token("ticket", table), "k", absent, value) for value in "12")
    replies = ann.ask(*winner), ann.ask(*loser)
    assert list(map(len, replies)) == [3, 2]
    python.delete("k")
    assert (ann.ask(*winner), ann.ask(*loser)) == replies
    assert python.get("k") is None
    assert ann.ask(*winner[:-1], "other")[:2] == [b"error", b"conflict"]


def test_a_repeated_put_is_stored_although_its_record_is_gone(ann, admin, table, python):
    ticket = ann.token("ticket", table)
    request = "put", ticket, "k", ann.token("get", table, "k"), "1"
    reply = ann.ask(*request)
    python.put("k", "2")
    admin.delete_records(table, 0, 1)
    assert ann.ask(*request) == reply
    assert ann.ask("put", ticket, "k", ann.token("get", table, "k"), "3")[:2] == [b"error", b"conflict"]
    assert len(ann.ask("put", reply[1], "k", reply[2], "3")) == 2
    assert python.get("k").value == b"2"


def test_a_put_whose_outcome_is_unknown_ends_the_loop(monkeypatch):
    async def refuse(*_):
        return {0: Forbidden("no right", outcome_unknown=True)}

    async def put():
        client = Mock(cluster_id="c", topic=AsyncMock(return_value=Mock(topic_id="i", partitions=[0])))
        request = Put(Ticket("t", "i", "c", 1, 7, 0, False), Revision("i", 0, 0, -1, ""), (None, b"k", b"v", ()))
        await writing.Writing(client, Mock()).produce(client, request)

    monkeypatch.setattr(writing, "append_with_retries", refuse)
    with pytest.raises(Forbidden):
        asyncio.run(put())


def test_a_shared_counter_is_exact_although_replies_are_lost(connect, table, python):
    def count(caller):
        ticket = caller.token("ticket", table)
        for _ in range(15):
            stored = []
            while not stored:
                _, revision, *value = caller.ask("get", table, "n")
                status, ticket, *stored = caller.ask("put", ticket, "n", revision, str(int(*value) + 1))
                assert status == b"ok"

    callers = [connect("ann") for _ in range(3)]
    for seed, caller in enumerate(callers):
        caller.chance = random.Random(seed)
    with ThreadPoolExecutor() as pool:
        list(pool.map(count, callers))
    assert python.get("n").value == b"45"


def test_only_the_present_table_takes_a_revision(ann, admin, table):
    ordinary = admin.create_topic(next(NAMES), partitions=1).name
    assert b"not a table" in ann.ask("get", ordinary, "k")[2]
    assert b"cleanup=compact" in ann.ask("get", "typo", "k")[2]
    revision = ann.token("get", table, "k")
    admin.delete_topic(table)
    admin.create_topic(table, partitions=1, cleanup="compact")
    for name in ordinary, table:
        assert ann.ask("put", ann.token("ticket", name), "k", revision, "1")[:2] == [b"error", b"invalid_request"]


def test_an_erased_key_is_not_served(ann, admin, table, python):
    python.put("k", "secret")
    assert ann.ask("get", table, "k")[2:] == [b"secret"]
    admin.erase_records(table, keys=["k"])
    assert ann.ask("get", table, "k")[2:] == []


def test_rights_and_schemas_apply(connect, ann, admin, table):
    reader, writer = connect("reader"), connect("writer")
    ticket, revision = ann.token("ticket", table), reader.token("get", table, "k")
    _, ticket, lock, _ = ann.ask("lock", ticket, "door")
    for caller, *request in [
        (writer, "get", table, "k"),
        (reader, "put", ticket, "k", revision, "1"),
        (reader, "lock", ticket, "gate"),
        (writer, "lock", ticket, "gate"),
        (reader, "hold", lock),
        (reader, "leave", lock),
    ]:
        assert caller.ask(*request)[:2] == [b"error", b"forbidden"]
    admin.set_schema(table, {"type": "object"})
    revision = ann.token("get", table, "k")
    assert writer.ask("put", ticket, "k", revision, "x")[:2] == [b"error", b"invalid_record"]
    assert len(writer.ask("put", ticket, "k", revision, "{}")) == 3


def test_a_put_above_the_rate_waits_and_is_stored_once(connect, node, admin, table):
    admin.add_user("slow", node.config.with_name("slow.key"), read="t*", write="t*", rate="20KiB/s")
    slow = connect("slow")
    ticket, revision = slow.token("ticket", table), slow.token("get", table, "k")
    for _ in range(3):
        _, ticket, revision = slow.ask("put", ticket, "k", revision, "x" * 15_000)
    assert admin.describe_topic(table).partitions[0].end_offset == 3


def test_python_shares_a_lock(ann, table, python):
    ticket = ann.token("ticket", table)
    with python.lock("door") as theirs:
        assert len(ann.ask("lock", ticket, "door")) == 2
    ann.ask("lock", ticket, "door", "name=ann")  # its reply is lost
    _, _, lock, number = ann.ask("lock", ticket, "door", "name=ann")
    assert int(number) > theirs.fencing_number
    with pytest.raises(WaitTimedOut, match="held by 'ann'"):
        python.lock("door", timeout=0)
    status, renewed = ann.ask("hold", lock)
    assert status == b"ok"
    assert renewed != lock  # or a port would answer the next `hold` with the result of this one
    assert ann.ask("hold", renewed)[0] == b"ok"
    assert ann.ask("leave", lock) == ann.ask("leave", lock) == [b"ok"]
    with python.lock("door", timeout=0) as theirs:
        assert theirs.fencing_number > int(number)


def test_a_late_copy_of_an_earlier_try_does_not_shorten_a_lock(ann, table, python):
    first = ann.token("ticket", table)
    with python.lock("door"):
        _, second = ann.ask("lock", first, "door", "ttl=600")
    assert second != first  # or a port would answer both tries with one result
    assert len(ann.ask("lock", first, "door", "ttl=600")) == len(ann.ask("lock", second, "door", "ttl=600")) == 4
    assert len(ann.ask("lock", first, "door", "ttl=1")) == 2


@pytest.mark.parametrize("counter", [0, COUNTER_MAX])
def test_a_former_lock_neither_frees_nor_holds_a_later_one(ann, table, counter):
    _, ticket, former, _ = ann.ask("lock", forged(ann.token("ticket", table), Ticket, counter=counter), "door")
    ann.ask("leave", former)
    later = ann.ask("lock", ticket, "door")[2]
    assert ann.ask("leave", former) == [b"ok"]
    assert ann.ask("hold", former)[:2] == [b"error", b"lease_lost"]
    assert ann.ask("hold", later)[0] == b"ok"


def test_a_lock_expires_and_replaces_no_value(ann, table, python):
    lock = ann.ask("lock", ann.token("ticket", table), "door", "ttl=1")[2]
    ticket = ann.token("ticket", table)
    assert any(len(ann.ask("lock", ticket, "door")) == 4 for _ in attempts())
    assert ann.ask("hold", lock)[:2] == [b"error", b"lease_lost"]
    python.put("limit", "220")
    assert ann.ask("lock", ticket, "limit")[:2] == [b"error", b"conflict"]


def run_with_client(node, work):
    async def run():
        async with FetchingClient([node.servers], 30, read_key(Path(node.key)), "test") as client:
            await work(client)

    asyncio.run(run())


def test_the_least_recently_used_copy_makes_room(node, table, python):
    for value in bytes(50_000), bytes(10_000):  # only the last value of a key counts
        python.put("k", value)

    async def work(client):
        memory = TableMemory(25_000, is_strict=True)
        first, second, third = copies = [CachedTable(client, table, memory) for _ in range(3)]
        for copy in first, second, first, third:
            assert len((await copy.get(b"k")).value) == 10_000
        assert [len(copy.reader.copy.records) for copy in copies] == [1, 0, 1]
        assert memory.used == 2 * first.reader.copy.size
        assert len((await second.get(b"k")).value) == 10_000

    run_with_client(node, work)


def test_copies_in_use_exceed_only_a_bound_that_is_not_strict(node, table, python):
    for key in "abcde":
        python.put(key, bytes(900_000))

    async def work(client):
        assert await CachedTable(client, table, TableMemory(1 << 20, is_strict=False)).get(b"e")
        memory = TableMemory(1 << 20, is_strict=True)
        large, answers = CachedTable(client, table, memory), []
        for _ in range(2):
            with pytest.raises(MessageTooLarge, match="more than the 1 MiB"):
                await large.get(b"e")
            answers.append(large.reader.answers)
        assert (memory.used, answers[1] - answers[0]) == (0, 1)  # the repetition has fetched nothing
        memory = TableMemory(5 << 20, is_strict=True)
        busy, other = (CachedTable(client, table, memory) for _ in range(2))
        await busy.get(b"e")
        async with busy.locked():
            with pytest.raises(Overloaded):
                await other.get(b"e")
        assert await other.get(b"e")

    run_with_client(node, work)


def test_waiting_requests_share_only_a_question_that_was_asked_after_they_came(node, table):
    async def work(client):
        copy = CachedTable(client, table, TableMemory(is_strict=True))
        await copy.get(b"k")
        before = copy.reader.answers
        await asyncio.gather(*(copy.get(b"k") for _ in range(20)))
        assert copy.reader.answers - before == 2

    run_with_client(node, work)
