"""A topic's mirror, SQL table, archive, view and backup, against a model of all records that were not erased."""

import contextlib
import io
import json
import random
import sqlite3
import subprocess
import sys

import pytest
from click.testing import CliRunner
from msgspec.structs import replace
from support.bridges import stored
from support.copies import lagging, one_day, send_readings
from support.patience import PATIENCE

from zbroker import Admin
from zbroker.backup import backup, restore, restore_job
from zbroker.cli.commands import view as view_commands
from zbroker.cli.root import cli
from zbroker.client.batch_records import records_of
from zbroker.data.bridge.copy import erasing
from zbroker.data.bridge.sql import erased_rows
from zbroker.protocol.batch import iter_batches
from zbroker.protocol.chunks import single_batches
from zbroker.protocol.packs import rebuild
from zbroker.testing.nodes import running_node, wait_for

parquet = pytest.importorskip("pyarrow.parquet")
pytestmark = pytest.mark.processes

TOPIC = "readings"
COPIES = ("mirror", "table", "archive", "view")
SQL = f"select _key as k, string_agg(n::bigint::text, ' ') as numbers from {TOPIC} group by all"


def decode(chunk):
    """Yields the numbers in the batches and packs of a backup's file."""
    for batch in single_batches(chunk, iter_batches(chunk)):
        if batch.header.is_pack:
            yield from decode(rebuild(*batch))
        else:
            yield from (json.loads(record.value)["n"] for record in records_of(batch, TOPIC, 0, 0))


class Plant:
    """A topic with its copies, each of whose groups has the copy's name."""

    def __init__(self, servers, folder, seed):
        self.admin = Admin(servers, PATIENCE)
        self.servers, self.folder, self.random = servers, folder, random.Random(seed)
        self.records = {}
        """The key and the day of each number that was sent."""
        self.erased = set()
        self.due = {copy: set() for copy in COPIES}
        """The numbers that were sent before each copy's last complete run."""
        self.running = {}
        self.admin.create_topic(TOPIC, partitions=2)

    def close(self):
        for copy in list(self.running):
            self.kill(copy)
        self.admin.close()

    @property
    def kept(self):
        return sorted(self.records.keys() - self.erased)

    # Events ---

    def write(self, key=None, day=None):
        for _ in range(self.random.randint(1, 4)):
            place = key or self.random.choice("abcd"), self.random.randrange(3) if day is None else day
            number = len(self.records)
            send_readings(self.servers, TOPIC, (*place, number))
            self.records[number] = place

    def erase(self, *, is_correction=False):
        key, day = self.records[self.random.choice(self.kept or list(self.records))]
        by_key, by_day = self.random.choice([(True, True), (False, True), *[(True, False)] * (not is_correction)])
        once = f"fix-{len(self.records)}" if is_correction else None
        self.admin.erase_records(TOPIC, keys=[key] if by_key else None, **(one_day(day) if by_day else {}), once=once)
        places = self.records.items()
        self.erased |= {n for n, (k, d) in places if (k == key or not by_key) and (d == day or not by_day)}
        if is_correction:
            self.write(key, day)

    def correct(self):
        self.erase(is_correction=True)

    def back_up(self):
        assert not backup(self.servers, self.folder / "backup", topics=[TOPIC]).problems
        saved = {number for file in (self.folder / "backup").rglob("*.log") for number in decode(file.read_bytes())}
        assert sorted(saved) == self.kept, "the backup differs"  # it also has the topic from before a restore

    def erase_and_restore(self):
        self.back_up()
        self.erase()
        self.run(self.random.choice(COPIES))
        self.admin.delete_topic(TOPIC)
        restore(self.servers, self.folder / "backup", topics=[TOPIC])

    def run(self, copy):
        """Lets a copy catch up. It then has to equal the model, whatever the findings say."""
        if copy in self.running:
            process = self.running[copy]
            wait_for(lambda: process.poll() or self.numbers_in(copy) == self.kept, PATIENCE, f"the running {copy}")
            assert process.poll() is None, f"the {copy} has ended by itself"
        else:
            done = CliRunner().invoke(cli, [*self.command(copy), "--until-end"], catch_exceptions=False)
            assert done.exit_code == 0, done.output
            assert self.numbers_in(copy) == self.kept, f"the {copy} differs"
        self.due[copy] = set(self.records)

    def start(self, copy):
        every = ["--every", "1s"] * (copy == "archive")
        self.running[copy] = subprocess.Popen([sys.executable, "-m", "zbroker", *self.command(copy), *every])

    def kill(self, copy):
        process = self.running.pop(copy)
        is_running = process.poll() is None
        process.kill()
        process.wait()
        assert is_running, f"the {copy} has ended by itself"

    def start_or_kill(self, copy):
        (self.kill if copy in self.running else self.start)(copy)

    def command(self, copy):
        sinks = {
            "mirror": ["topic:mirror"],
            "table": [f"sql:sqlite:///{self.folder}/plant.db", "--table", TOPIC],
            "archive": [f"parquet:{self.folder}/archive"],
        }
        if copy == "view":
            return ["view", "run", "view", SQL, "--servers", self.servers]
        return ["bridge", f"topic:{TOPIC}", *sinks[copy], "--group", copy, "--servers", self.servers]

    # Checks ---

    def numbers_in(self, copy):
        """Returns the numbers that the topic or a copy has, each as often as it has it."""
        if copy == "table":
            with contextlib.closing(sqlite3.connect(self.folder / "plant.db", timeout=PATIENCE)) as database:
                return sorted(number for (number,) in database.execute(f"select n from {TOPIC}"))
        if copy == "archive":
            files = (self.folder / "archive" / TOPIC).glob("*.parquet")
            # From its bytes, since a running bridge may replace a file between two reads of its path.
            tables = [parquet.read_table(io.BytesIO(file.read_bytes())) for file in files]
            return sorted(number for table in tables for number in table["n"].to_pylist())
        records = stored(self.servers, copy)
        if copy == "view":
            rows = filter(None, {record.key: record.value for record in records}.values())
            return sorted(int(number) for row in rows for number in json.loads(row)["numbers"].split())
        return sorted(json.loads(record.value)["n"] for record in records)

    def check(self):
        assert self.numbers_in(TOPIC) == self.kept, "the topic differs"
        for copy in COPIES:
            # A node looks for findings once a second, and a running copy may follow meanwhile.
            wait_for(
                lambda copy=copy: self.erased.isdisjoint(self.numbers_in(copy)) or copy in lagging(self.admin, TOPIC),
                PATIENCE,
                f"a finding for the {copy}",
            )
            found = self.numbers_in(copy)
            assert len(found) == len(set(found)), f"the {copy} has a record twice"
            assert self.due[copy] - self.erased <= set(found), f"the {copy} has lost a record"


def live(folder, seed, rounds, *, kills=True):
    with (
        running_node(folder / "node", topics={"fsync": "never"}) as node,
        contextlib.closing(Plant(node.servers, folder, seed)) as plant,
    ):
        for key in "abcd":
            plant.write(key)
        for copy in COPIES:
            plant.run(copy)
        events = [plant.write, plant.erase, plant.correct, plant.correct, plant.back_up, plant.erase_and_restore]
        for_a_copy = [plant.run] * 4 + [plant.start_or_kill] * 4 * kills
        # Without replacement, so that each seed has every kind of event.
        for event in plant.random.sample((events + for_a_copy) * rounds, len(events + for_a_copy) * rounds):
            arguments = [plant.random.choice(COPIES)] if event in for_a_copy else []
            print(event.__name__, *arguments)
            event(*arguments)
            plant.check()
        for copy in COPIES:
            if kills and copy not in plant.running:
                plant.start(copy)
        plant.erase()
        plant.write()
        for copy in COPIES:
            plant.run(copy)
        plant.back_up()
        wait_for(lambda: not plant.admin.cluster().findings, PATIENCE, "the last finding to end")


@pytest.fixture(autouse=True)
def _quiet(monkeypatch):
    monkeypatch.setattr(view_commands, "log_to_stderr", lambda: None)


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("seed", "rounds"), [(0, 1), *(pytest.param(n, 3, marks=pytest.mark.long) for n in range(1, 7))]
)
def test_each_copy_equals_the_model_or_is_named(tmp_path, seed, rounds):
    live(tmp_path, seed, rounds)


def keeps_rows(monkeypatch):
    monkeypatch.setattr(erased_rows, "erased_ends", lambda *_: {})


def forgets_the_period(monkeypatch):
    right = erasing.erasure_of_copies

    def wrong(*arguments, **options):
        return replace(right(*arguments, **options), since=0, until=None)

    monkeypatch.setattr(erasing, "erasure_of_copies", wrong)


def restores_erased_records(monkeypatch):
    monkeypatch.setattr(restore_job, "later_erasures", lambda *_, **__: [])


@pytest.mark.long
@pytest.mark.parametrize(
    ("mistake", "failure"),
    [(keeps_rows, "the table differs"), (forgets_the_period, "the mirror"), (restores_erased_records, "the topic")],
)
def test_the_model_finds_a_mistake(tmp_path, monkeypatch, mistake, failure):
    mistake(monkeypatch)
    with pytest.raises(AssertionError, match=failure):
        live(tmp_path, 0, 1, kills=False)
