"""JDBC, ODBC and Grafana's two Go drivers against a real port. The programs are in programs/."""

from __future__ import annotations

import contextlib
import shutil
import subprocess
from pathlib import Path

import pytest
from gateways.sql.ovens import COLUMNS, NOON, write_ovens
from gateways.sql.ports import login_of
from support.tools import library, missing, need

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

PROGRAMS = Path(__file__).parent / "programs"
GO_DRIVERS = ("github.com/lib/pq@v1.12.3", "github.com/jackc/pgx/v5/stdlib@v5.14.1")
LAST_READING = "2026-03-02T12:02:00.25Z 182.5"


@pytest.fixture(scope="module", autouse=True)
def _ovens(servers):
    write_ovens(servers)


def lines_of(*words, cwd=None):
    done = subprocess.run(words, cwd=cwd, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.splitlines()


def installed(pattern, package):
    """Returns a file of one of Debian's packages."""
    return next(Path("/usr").glob(pattern), None) or missing(f"{package} is not installed")


def test_jdbc(port):
    jar = installed("share/java/postgresql.jar", "libpostgresql-jdbc-java")
    program = [need("java"), "-Duser.timezone=Europe/Berlin", "-cp", jar, PROGRAMS / "Ovens.java"]
    assert lines_of(*program, f"jdbc:postgresql://127.0.0.1:{port.port}/plant", *login_of().values()) == [
        "valid true",
        "table ovens",
        "column celsius float8",
        *["warm 2026-03-02T12:02:00.250Z 182.5"] * 7,
        "piece 90.25",
        "piece 180.5",
        "piece 182.5",
        "refused 25006",
    ]


def test_odbc(port):
    driver = installed("lib/*/odbc/psqlodbcw.so", "odbc-postgresql")
    user, password = login_of().values()
    address = f"driver={driver};server=127.0.0.1;port={port.port};database=plant"
    login = f"uid={user};pwd={{{password.replace('}', '}}')}}}"
    with contextlib.closing(library("pyodbc").connect(f"{address};{login}")) as db:
        cursor = db.cursor()
        assert [row.table_name for row in cursor.tables()] == ["ovens"]
        assert [row.column_name for row in cursor.columns("ovens")] == list(COLUMNS)
        assert cursor.primaryKeys("ovens").fetchall() == cursor.foreignKeys("ovens").fetchall() == []
        cursor.execute("set time zone 'UTC'")
        warm = (
            'select _timestamp, celsius from "plant"."public"."ovens" where _key = ? and _timestamp > ? and celsius > ?'
        )
        noon = NOON.replace(tzinfo=None)
        rows = cursor.execute(warm, "oven-1", noon, 100.5).fetchall()
        assert list(map(tuple, rows)) == [(noon.replace(minute=2, microsecond=250_000), 182.5)]


@pytest.fixture(scope="module")
def go_program(tmp_path_factory):
    folder = tmp_path_factory.mktemp("go")
    shutil.copy(PROGRAMS / "ovens.go", folder)
    for step in (("mod", "init", "ovens"), ("get", *GO_DRIVERS), ("build", ".")):
        lines_of(need("go"), *step, cwd=folder)
    return folder / "ovens"


@pytest.mark.parametrize(
    ("way", "readings"),
    [
        pytest.param("postgres", [LAST_READING, LAST_READING, "2026-03-02T12:01:00Z 90.25"], id="lib-pq"),
        pytest.param("pgx", [LAST_READING, LAST_READING, "2026-03-02T12:01:00Z 90.25"], id="pgx"),
        pytest.param("simple", [LAST_READING], id="pgx-as-in-grafana"),
    ],
)
def test_go(port, go_program, way, readings):
    user, password = login_of().values()
    address = f"host=127.0.0.1 port={port.port} dbname=plant sslmode=disable user={user} password='{password}'"
    *found, refusal = lines_of(go_program, way, address)
    assert found == readings
    assert "the port only reads" in refusal
