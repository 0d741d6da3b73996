"""The reason that a bridge gives for findings and notifications is a sentence of ours, whatever the error says."""

import contextlib
import errno
import os
import socket
from types import SimpleNamespace

import pytest
from sqlalchemy import exc

from zbroker.base.wait_reasons import ARCHIVE, SERVER, Reason, reason_in
from zbroker.data.bridge.endpoint import Away, BridgeRun
from zbroker.data.bridge.reasons import place_of
from zbroker.data.bridge.settings import BridgeSettings, End, parse_sink
from zbroker.data.bridge.sql.database import Database
from zbroker.operations.notify.sender import Sender
from zbroker.testing.nodes import free_ports


def new_job(sink):
    return BridgeRun(BridgeSettings(End("topic", "a"), parse_sink(sink), group="g", table="t"), print, print)


@pytest.mark.parametrize(
    ("sink", "place"),
    [
        ("sql:postgresql://db/plant", "db"),
        ("sql:postgresql://ada@[fe80::1]:5432/plant", "[fe80::1]:5432"),
        ("sql:postgresql://ada:s3cret@db:5432/plant", "db:5432"),
        ("sql:postgresql://ada:s3@cret/x@db:5432/plant", "db:5432"),
        ("sql:postgresql://ada:s3?cret@db/plant", "db"),
        ("sql:postgresql://db/plant?password=s3cret", "db"),
        ("sql:postgresql://ada:s3cret@/plant?host=/run/postgresql", "the database"),
        ("sql:sqlite:////mnt/secret/plant.db", "the database"),
        ("mqtt://ada:s3cret@hub:1883/a@b", "hub:1883"),
        ("push:tcp://press:5556", "press:5556"),
        ("push:ipc://secret", "the other side"),
        ("parquet:s3://bucket/history", "the archive"),
    ],
)
def test_a_place_has_neither_a_password_nor_a_path(sink, place):
    assert place_of(parse_sink(sink)) == place


@pytest.mark.slow
def test_a_database_that_is_down_is_named_with_its_port():
    port = free_ports(1)
    job = new_job(f"sql:postgresql://ada:s3cret@127.0.0.1:{port}/plant")
    with (
        contextlib.closing(Database(job)) as database,
        pytest.raises(Away),
        job.calling("sink"),
        database.transaction(),
    ):
        pass
    assert job.waits.longest(0, 0).reason.sentence == f"connection refused by 127.0.0.1:{port}"


@pytest.mark.parametrize(
    ("state", "sentence"),
    [
        ("53100", "no space left in the database"),
        ("55P03", "another session holds a lock in the database"),
        ("40001", "an error from the database"),
    ],
)
def test_a_value_in_a_databases_error_neither_reaches_nor_chooses_the_reason(tmp_path, state, sentence):
    error = Exception('Key (patient)=("connection refused") is in conflict')
    error.sqlstate = state
    job = new_job(f"sql:sqlite:///{tmp_path}/plant.db")
    with contextlib.closing(Database(job)) as database, pytest.raises(Away) as raised, database.transaction():
        raise exc.OperationalError("insert", None, error)
    assert "patient" in str(raised.value)
    assert raised.value.reason.sentence == sentence


@pytest.mark.parametrize(
    ("error", "sentence"),
    [
        (OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), "/mnt/secret"), "no space left in the archive"),
        (OSError(errno.EROFS, os.strerror(errno.EROFS), "/mnt/secret"), "the archive is read-only"),
        (socket.gaierror(-2, "Name or service not known"), "the host name of the archive cannot be resolved"),
        (OSError("s3cret"), "an error from the archive"),
    ],
)
def test_an_errors_text_only_chooses_a_sentence(error, sentence):
    assert reason_in(str(error), ARCHIVE).sentence == sentence


def test_a_notification_url_is_no_part_of_its_reason():
    sender = SimpleNamespace(_failure=(0, "HTTPConnectionPool(host='s3cret'): [Errno 111] Connection refused"))
    assert Sender.wait.fget(sender).reason == Reason("refused", SERVER)
