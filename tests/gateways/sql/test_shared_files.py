"""The port's users share the state folder's files, which change no answer and give nobody a right."""

import json
import random

import psycopg
import pytest
from gateways.sql.ports import connect, running_port
from support.state_folder import StateFolder

from zbroker import Producer
from zbroker.data.archive.columns import COLUMNS_MAX

pytestmark = pytest.mark.keyless("it has keys of its own")

START = 1_772_496_000_000


@pytest.fixture
def state(tmp_path, monkeypatch):
    return StateFolder(tmp_path / "state", monkeypatch)


@pytest.fixture
def port(lab, state, tmp_path):
    with running_port(tmp_path, lab.servers, "--key", lab.key) as running:
        yield running


def send(lab, topic, values):
    with Producer(lab.servers, key=lab.key) as producer:
        for value in values:
            producer.send(topic, json.dumps(value))


def test_another_users_files_give_no_right(lab, port, state):
    lab.admin.create_topic("wages")
    send(lab, "wages", [{"euros": n} for n in range(9)])
    with connect(port, lab.user(read="wages")) as reader:
        assert reader.execute("select sum(euros) from wages").fetchall() == [(36,)]
    path = state.files()[0]
    for rights in ({"write": "wages"}, {"read": "other"}):
        with connect(port, lab.user(**rights)) as other:
            for sql in ("select sum(euros) from wages", "from wages limit 1", f"from '{path}'"):
                with pytest.raises((psycopg.errors.InsufficientPrivilege, psycopg.errors.UndefinedTable)):
                    other.execute(sql)


def test_answers_follow_erasures_whichever_files_are_deleted_or_damaged(lab, port, state):
    chance = random.Random(0)
    lab.admin.create_topic("counts", 2)
    with connect(port, lab.key) as db:
        left = []
        for end in range(6, 60, 6):
            with Producer(lab.servers, key=lab.key) as producer:
                for n in range(end - 6, end):
                    producer.send("counts", json.dumps({"n": n}), str(n % 5), timestamp=START + n)
            left += range(end - 6, end)
            if chance.random() < 0.5:
                key, since = chance.randrange(5), chance.randrange(end)
                lab.admin.erase_records("counts", keys=[str(key)], since=START + since, until=START + since + 20)
                left = [n for n in left if n % 5 != key or not since <= n < since + 20]
            for _ in range(2):
                assert db.execute("select n from counts order by n").fetchall() == [(n,) for n in left]
                state.harm(chance, links=True)


def test_a_named_field_is_found_after_a_logger_has_taken_all_columns(lab, port):
    lab.admin.create_topic("readings")
    send(lab, "readings", [{str(time): 0.5 for time in range(COLUMNS_MAX + 10)}, {"celsius": 180}])
    with connect(port, lab.key) as db:
        assert db.execute("select max(celsius) from readings").fetchall() == [(180,)]
