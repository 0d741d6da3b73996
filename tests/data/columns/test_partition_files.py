"""Readers that run side by side have exactly the log's records, whatever happens to their files."""

from __future__ import annotations

import json
import random
import time

import duckdb
import pytest
from data.queries.payloads import fleet
from support.bridges import fill, stored
from support.patience import PATIENCE

from zbroker import Producer
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.log_ends import list_ends
from zbroker.client.admin.partition_history import find_topic
from zbroker.client.periods import ALWAYS, Period
from zbroker.data.archive.columns import Layout
from zbroker.data.archive.traits import Trait
from zbroker.data.columns import partition_files
from zbroker.data.columns.folder import ColumnFolder
from zbroker.data.columns.partition_files import PartitionFiles
from zbroker.data.columns.parts import is_damage
from zbroker.data.columns.union import cuts_of, select_parts
from zbroker.data.queries.stored_fields import add_stored_fields
from zbroker.data.queries.table_contents import TopicTable

START = 1_772_496_000_000


class Reader:
    def __init__(self, client, topic):
        self.client = client
        self.topic = find_topic(client, topic)
        self.folder = ColumnFolder()
        self.files = PartitionFiles(self.folder, client, self.topic, 0)
        self.connection = duckdb.connect(config={"threads": 1, "enable_external_file_cache": False})
        self.connection.register_filesystem(self.folder.files)

    def follow(self):
        [ends] = list_ends(self.client, [self.topic]).values()
        self.offsets = range(ends.log_start_offset, ends.high_watermark)
        return self.files.follow(self.offsets.start, self.offsets.stop, ends.leader_epoch)

    def catch_up(self, period=ALWAYS):
        assert self.follow()
        for _ in range(1000):
            if not self.files.missing(self.offsets, period):
                return
            self.files.convert(self.offsets, period, deadline=0)
        pytest.fail("the steps make no progress")

    def values(self, period=ALWAYS):
        """Returns the offsets and the values of a period, put together from their columns and `_misfits`."""
        for _ in range(100):
            self.catch_up(period)
            try:
                return self._values(period)
            except (duckdb.Error, OSError) as error:
                if not is_damage(error):
                    raise
        pytest.fail("the damage is not repaired")

    def _values(self, period):
        table = TopicTable(Layout("t", arrival="_arrival"), cuts=cuts_of(self.files.parts), period=period)
        add_stored_fields(table)
        columns = table.layout.columns
        names = "".join(f', "{column.name}"' for column in columns)
        rows = select_parts(self.files.parts, table.layout)
        found = []
        sql = f"select _offset, epoch_ms(_timestamp), _misfits{names} from ({rows})"
        for offset, timestamp, misfits, *cells in self.connection.execute(sql).fetchall():
            if timestamp not in period:
                continue
            value = json.loads(misfits or "{}")
            assert all(Trait.MISFITS in table.traits[field] for field in value)
            for column, cell in zip(columns, cells, strict=True):
                if cell is not None:
                    assert column.field not in value
                    value[column.field] = json.loads(cell) if column.type == "json" else cell
            found.append((offset, value))
        return found, [column.field for column in columns]


@pytest.fixture
def client(servers):
    with BatchClient(servers, PATIENCE) as client:
        yield client


def expected(servers, topic, period):
    records = period.select(stored(servers, topic))
    values = [{name: one for name, one in json.loads(each.value).items() if one is not None} for each in records]
    fields = list(dict.fromkeys(name for value in values for name in value))
    return [(record.offset, value) for record, value in zip(records, values, strict=True)], fields


@pytest.mark.parametrize("seed", range(20))
def test_readers_have_the_logs_records_whatever_happens_to_the_files(seed, state, client, admin, servers, topic):
    chance = random.Random(seed)
    readers = []
    for records in (2, chance.choice([2, 5])):
        state.set_records(records)
        readers.append(Reader(client, topic))
    clock = START
    with Producer(servers) as plain, Producer(servers, transactional_id=topic) as producer:
        for _ in range(30):
            values = [json.dumps(value) for value in fleet(chance)[0][: chance.choice([1, 1, 2, 9])]]
            clock += 1000
            timestamp = chance.choice([clock] * 5 + [chance.randint(START, clock)])
            match chance.randrange(6):
                case 0:
                    with producer.transaction() as transaction:
                        transaction.send(topic, values[0], timestamp=timestamp)
                case 1:
                    with pytest.raises(KeyError), producer.transaction() as transaction:  # noqa: PT012
                        transaction.send(topic, values[0], timestamp=timestamp).result(PATIENCE)
                        raise KeyError
            plain.send_many(topic, values, timestamps=[timestamp] * len(values)).result(PATIENCE)
            reader = chance.choice(readers)
            match chance.randrange(10):
                case 0 | 1:
                    state.harm(chance, links=True)
                case 2:
                    reader.follow()
                    admin.delete_records(topic, 0, reader.offsets.start + len(reader.offsets) // 8)
                case 3:
                    reader.files.forget(chance.randint(START, clock))
                case 4:
                    readers[0] = reader = Reader(client, topic)
                    reader.folder.clean(client)
            since, until = sorted(chance.randint(START, clock + 1) for _ in range(2))
            period = chance.choice([ALWAYS, ALWAYS, Period(since), Period(since, until)])
            wanted = expected(servers, topic, period)
            assert reader.values(period) == wanted


def numbers(first, end):
    return [b'{"n": %d}' % n for n in range(first, end)]


def test_a_short_tail_stays_in_memory_and_becomes_one_file(state, client, servers, topic):
    state.set_records(50)
    reader = Reader(client, topic)
    for n in range(50):
        assert (state.files(), state.links(), len(reader.files.parts)) == ([], [], min(n, 1))
        fill(servers, topic, numbers(n, n + 1))
        reader.catch_up()
    assert state.offsets() == [(0, 50)]


def test_files_are_merged_and_other_readers_give_up_their_links(state, client, servers, topic):
    first, second = Reader(client, topic), Reader(client, topic)
    for n in range(0, 96, 3):
        fill(servers, topic, numbers(n, n + 3))
        first.catch_up()
        second.catch_up()
    assert (state.offsets(), len(state.links()), state.converted) == ([(0, 48), (48, 96)], 4, 96)


def test_a_reader_waits_only_briefly_for_another_that_has_stopped(state, client, servers, topic, monkeypatch):
    fill(servers, topic, numbers(0, 6))
    stopped, reader = Reader(client, topic), Reader(client, topic)
    shared_dir = stopped.folder.shared_dir_of(stopped.topic, 0)
    assert stopped.folder.make_shared_dir(shared_dir, client, stopped.topic)
    with stopped.folder.converting(shared_dir, 0):
        reader.follow()
        assert reader.files.convert(reader.offsets, deadline=time.monotonic()) == []
        monkeypatch.setattr(partition_files, "PATIENCE_S", 0)
        assert len(reader.values()[0]) == 6


def test_a_running_reader_notices_an_old_image(state, site):
    site.node.admin.create_topic("t")
    fill(site.servers, "t", numbers(0, 3))
    site.take_image()
    fill(site.servers, "t", numbers(3, 7))
    with BatchClient(site.servers, PATIENCE) as client:
        reader = Reader(client, "t")
        reader.catch_up()
        site.boot_image()
        fill(site.servers, "t", numbers(100, 109))
        assert not reader.follow()
        assert reader.values() == expected(site.servers, "t", ALWAYS)
