"""Ibis, Polars, pgcli and Superset, from their first screens. `tox -e sqltools` installs them."""

import json
import os
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path
from urllib.parse import quote

import pytest
from docs.pages import DOCS, examples
from gateways.sql.ovens import COLUMNS, NOON, READINGS, write_ovens, write_topic
from gateways.sql.ports import login_of, running_port
from support.tools import library, missing

pytestmark = [pytest.mark.soak, pytest.mark.timeout(900), pytest.mark.filterwarnings("ignore::DeprecationWarning")]

TABLES = ["meters", "ovens"]


@pytest.fixture(scope="module")
def url(servers, tmp_path_factory):
    write_ovens(servers)
    values = ["off", {"old": 1}, *({"kwh": number} for number in range(200))]
    write_topic(servers, "meters", [("hall", NOON + timedelta(hours=n), value) for n, value in enumerate(values)])
    write_topic(servers, "_streams.app.pipelines", [])
    with running_port(tmp_path_factory.mktemp("sql"), servers, "--time-zone", "UTC") as port:
        yield url_of(port)


def url_of(port):
    user, password = (quote(text, safe="") for text in login_of().values())
    return f"postgresql://{user}:{password}@127.0.0.1:{port.port}/plant"


def output_of(*words, **options):
    done = subprocess.run(words, capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-2000:]
    return done.stdout


def test_ibis(url):
    con = library("ibis").connect(url)
    try:
        assert con.list_tables() == TABLES
        ovens, meters = con.table("ovens"), con.table("meters")
        head = ovens.head().execute()
        assert list(head.columns) == list(COLUMNS)
        assert list(head[["_key", "_timestamp", "celsius"]].itertuples(index=False, name=None)) == READINGS
        assert "90.25" in str(list(ovens.select("celsius").preview().columns[0].cells))
        assert meters.head(3).to_pyarrow().select(["old", "kwh"]).to_pydict() == {
            "old": [None, 1, None],
            "kwh": [None, None, 0],
        }
        day = meters.filter(meters["_timestamp"].between(NOON + timedelta(1), NOON + timedelta(2)))
        assert day.kwh.min().execute() == 22
        assert list(day.execute().columns) == list(meters.columns)
        hottest = con.sql("select _key, max(celsius) as celsius, count(*) as n from ovens group by 1")
        assert hottest.order_by("_key").execute().values.tolist() == [["oven-1", 182.5, 2], ["oven-2", 90.25, 1]]
        assert con.sql("select * from meters").count().execute() == 202
        assert con.list_tables() == TABLES
    finally:
        con.disconnect()


@pytest.mark.parametrize("engine", ["connectorx", "adbc"])
def test_polars(url, engine):
    def read(sql, **options):
        return library("polars").read_database_uri(sql, url, engine=engine, **options)

    assert read("select table_name from information_schema.tables order by 1")["table_name"].to_list() == TABLES
    ovens = read("select * from ovens")
    assert ovens.columns == list(COLUMNS)
    assert ovens.select("_key", "_timestamp", "celsius").rows() == READINGS
    assert read("select count(*), avg(kwh), min(_timestamp)::date from meters;").rows() == [(202, 99.5, NOON.date())]
    assert read("select * from ovens where celsius < 0").shape == (0, len(COLUMNS))
    if engine == "connectorx":
        parts = read("select _offset, kwh from meters", partition_on="_offset", partition_num=3)
        assert (len(parts), parts["kwh"].sum()) == (202, 19900)


def test_connectorx_never_reads_a_later_parts_fractions_as_integers(url, servers, admin):
    write_topic(servers, "mixed", [("a", NOON, {"v": value}) for value in (1, "n/a", 2, 3, 4.5, 5.5)])
    options = {"partition_on": "_offset", "partition_num": 2}
    try:
        with pytest.raises(RuntimeError):
            library("polars").read_database_uri("select _offset, v from mixed", url, **options)
        cast = library("polars").read_database_uri("select _offset, v::float8 from mixed", url, **options)
        assert cast["v"].sum() == 16
    finally:
        admin.delete_topic("mixed")


def test_pgcli(url, tmp_path):
    library("pgcli")
    env = os.environ | {"XDG_CONFIG_HOME": str(tmp_path), "PAGER": "cat"}
    lines = output_of(sys.executable, Path(__file__).parent / "programs" / "pgcli_session.py", url, env=env)
    found = json.loads(lines)
    assert [row[1] for row in found[r"\dt"]] == [row[1] for row in found[r"\dt+"]] == TABLES
    assert [row[1] for row in found[r"\d"]] == TABLES
    assert [tuple(row[:2]) for row in found[r"\d ovens"]] == list(COLUMNS.items())
    assert [row[0] for row in found[r"\l"] + found[r"\dn"]] == ["plant", "public"]
    assert [len(row) for row in found["select * from ovens"]] == [len(COLUMNS)] * 3
    assert found["completions"] == ["celsius"]
    screen = output_of(sys.executable, "-m", "pgcli", url, input="\\dt\n", env=env | {"TZ": "Europe/Berlin"})
    assert "| ovens" in screen


@pytest.fixture
def energy(servers, admin):
    """Two views with a row for each month of 2025 and 2026. Their kWh spell the month, as in 202601."""
    views = {"energy": "timestamp", "dates": "date"}
    for name, sql_type in views.items():
        sql = f"""select day::{sql_type} as day, year(day) * 100 + month(day) as kwh
            from range(date '2025-01-01', date '2027-01-01', interval 1 month) days(day) where exists (from ovens)"""
        output_of(sys.executable, "-m", "zbroker", "view", "run", name, sql, "--until-end", "--servers", servers)
    yield
    for name in views:
        admin.delete_topic(name)


@pytest.mark.usefixtures("url", "energy")
def test_superset(servers, tmp_path):
    python = os.environ.get("SUPERSET_PYTHON") or missing("SUPERSET_PYTHON does not name a Python with Superset")
    env = os.environ | {"SUPERSET_HOME": str(tmp_path), "SUPERSET_SECRET_KEY": os.urandom(32).hex()}
    program = Path(__file__).parent / "programs" / "superset_session.py"
    page = examples((DOCS / "guides/grafana.md").read_text(encoding="utf-8"))
    [parameters] = [block.text for block in page if "connect_args" in block.text]
    with running_port(tmp_path, servers, "--time-zone", "Europe/Berlin") as port:
        found = json.loads(output_of(python, program, url_of(port), parameters, env=env, cwd=tmp_path).splitlines()[-1])
    assert (found["schemas"], found["tables"]) == (["public"], ["dates", "energy", *TABLES])
    assert found["columns"] == list(found["preview"][0]) == list(found["samples"][0]) == list(COLUMNS)
    assert [row["celsius"] for row in found["preview"]] == [180.5, 90.25, 182.5]
    minute = round(NOON.timestamp() * 1000) + 60_000
    assert found["chart"] == [{"_timestamp": minute, "mean": 90.25}, {"_timestamp": minute + 60_000, "mean": 182.5}]
    starts = {month: datetime(2026, month, 1, tzinfo=UTC).timestamp() * 1000 for month in range(1, 13)}
    assert found["months"] == [[start, 202600 + month, 202500 + month] for month, start in starts.items()]
    assert found["months_of_dates"] == found["months"]
