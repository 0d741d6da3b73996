"""`zbroker view run` and `zbroker query --follow` as processes, with their real pace."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import sqlite3
import subprocess
import sys
import urllib.request

import pytest
from services.plant_files import set_services
from support.command_line import CommandLine, serving
from support.patience import PATIENCE
from support.views import TODAY, Site, rows_of

from zbroker import Admin, KeyValueTable, Producer
from zbroker.shared.security.keys import cluster_key
from zbroker.shared.topics import DAY
from zbroker.testing.nodes import ClusterProcesses, NodeProcess, free_ports, wait_for

ZBROKER = [sys.executable, "-m", "zbroker"]
TOTALS = "select _key as k, sum(n) as n from t group by all"


@pytest.fixture
def site(servers, admin, name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ZBROKER_SERVERS", servers)
    with Site(servers, admin, name) as found:
        yield found


@pytest.fixture
def start(tmp_path):
    """Starts a command, and returns it with a function that reads its output."""
    started = []

    def start_command(*words):
        log = tmp_path / f"{len(started)}.log"
        with log.open("wb") as out:
            started.append(subprocess.Popen([*ZBROKER, *words], stdin=subprocess.DEVNULL, stdout=out, stderr=out))
        return started[-1], log.read_text

    yield start_command
    for number, process in enumerate(started):
        process.kill()
        process.wait()
        print((tmp_path / f"{number}.log").read_text())


def wait_until(condition, what="the view"):
    return wait_for(condition, PATIENCE, what)


def findings(admin):
    return [one for one in admin.cluster().findings if one.code == "view_failing"]


@pytest.mark.parametrize(
    ("line", "status", "message"),
    [
        ("view run", 2, "name a TOPIC and its SQL"),
        ("view run v 'select _timestamp from t' --each day", 2, "--each needs a --time-zone"),
        ("view run v 'from t' --time-zone Mars", 2, "expected a zone"),
        ("view run v 'from t' --from yesterday-ish", 2, "--from"),
        ("view run --config v.yaml --each day", 2, "with --config, --each belongs in the file"),
        ("query 'from t' --follow --until -1h", 2, "--follow and --until cannot"),
    ],
)
def test_wrong_options(line, status, message):
    assert message in CommandLine()(line, status=status)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("views: {}", "found no view"),
        ("views:\n  v: {each: day}", "sql"),
        ("views:\n  v: {sql: from t}\n  a b: {sql: from t}", ":3"),
        ("views:\n  v:\n    sql: from t\n    each: year", ":4"),
        ("views:\n  v: {sql: from t, margin: 1h}", "add --each"),
        ("views:\n  v: {sql: from t, memory: 1GiB}", "memory"),
    ],
)
def test_a_wrong_file(tmp_path, text, message):
    (tmp_path / "v.yaml").write_text(text)
    assert message in CommandLine()("view run --config", str(tmp_path / "v.yaml"), status=1)


@pytest.mark.parametrize(
    ("sql", "is_refused"),
    [
        (">\n      from t -- paid\n      where paid", True),
        ("from t -- paid\n      where paid", True),
        ("'from t -- it''s paid\n      where paid'", True),
        (">-\r\n      from t -- paid\r\n      where paid", True),
        ("|\n      from t -- paid\n      where paid", False),
        (">\n      from t\n      where paid -- only those\n      -- that are paid", False),
        (">\n      from t -- paid\n\n      where paid", False),
        (">\n      from t -- paid\n        where paid", False),
        (">\n      from t where a = '--' /* -- */ and \"--\" = $$--$$\n      and paid", False),
    ],
)
def test_a_comment_must_not_hide_the_lines_that_yaml_joins_to_it(tmp_path, sql, is_refused):
    # The second view's mistake ends the command before it needs a cluster.
    (tmp_path / "v.yaml").write_bytes(f"views:\n  v:\n    sql: {sql}\n  w: {{}}".encode())
    said = CommandLine()("view run --config", str(tmp_path / "v.yaml"), status=1)
    assert ("v.yaml:3:10" in said and "`sql: |`" in said, "'sql' is missing" in said) == (is_refused, not is_refused)


@pytest.mark.processes
def test_without_a_cluster_the_error_names_the_option_that_waits():
    line = f"view run v 'from t' --servers 127.0.0.1:{free_ports(1)} --timeout 0.2"
    assert "add --wait-for-cluster" in CommandLine()(line, status=1)


def test_a_file_of_views_to_the_end(site, tmp_path):
    site.create()
    site.send({"n": 1}, {"n": 2}, at=TODAY - DAY)
    site.send({"n": 4}, at=TODAY - 2 * DAY)
    text = """
time_zone: Europe/Berlin
views:
  U: {sql: "select k, sum(n) as n from V group by all"}
  typo: {sql: select m from T, from: -1h}
  V:
    sql: select _key as k, _timestamp::date as day, sum(n) as n from T group by all
    each: day
    key_field: [k]
    margin: 1h
"""
    (tmp_path / "views.yaml").write_text(site.named(text))
    said = CommandLine()("view run --config views.yaml --until-end", status=1)
    assert said.count('Referenced column "m" not found') == said.count("error: typo: ") == 1
    assert site.rows("U") == [{"k": "a", "n": 7}]


@pytest.fixture
def own_site(node, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ZBROKER_SERVERS", node.servers)
    with Admin(node.servers, PATIENCE) as admin, Site(node.servers, admin, "t") as found:
        yield found


@pytest.mark.keyless("the web server is asked without a key")
def test_the_output_is_an_ordinary_table(own_site, tmp_path):
    site = own_site
    cli = CommandLine()
    site.create(cleanup="compact")
    sql = site.named("select city, count(*) as n from T group by all")
    for changes in ({"a": "Graz", "b": "Linz", "c": None}, {"b": "Graz"}):
        for key, city in changes.items():
            site.send({"city": city}, key=key)
        cli(f"view run {site.v} - --until-end", stdin=sql.encode())
        cli(f"bridge topic:{site.v} sql:sqlite:///shop.db --table cities --group copy{site.v} --until-end")
    rows = [{"city": "Graz", "n": 2}, {"city": None, "n": 1}]
    assert site.query("select city, n from V") == site.query("select _key as city, n from V") == rows
    with KeyValueTable(site.servers, site.v) as table:
        assert (json.loads(table.get("Graz").value), table.get("Linz")) == (rows[0], None)
    with contextlib.closing(sqlite3.connect("shop.db")) as database:
        assert database.execute("select city, n from cities order by n").fetchall() == [(None, 1), ("Graz", 2)]
    address = f"127.0.0.1:{free_ports(1)}"
    with serving([*ZBROKER, "web", "--listen", address], address, tmp_path / "web.log"):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://{address}/topics/{site.v}/records?from=last-values&until=latest") as answer:
            values = [record["value"] for record in json.load(answer)["records"]]
    assert [value for value in values if value] == rows[::-1]


def test_follow_sees_nested_and_mixed_fields(site, start):
    site.create()
    site.send({"id": 17, "air": {"c": 9}})
    sql = site.named("select id, max(air.c) as top from T group by id order by id")
    _, said = start("query", sql, "--follow", "--json")
    wait_until(lambda: '{"id":17,"top":9}' in said())
    site.send({"id": 17, "air": {"c": 100.5}}, {"id": "A-17", "air": {"c": "n/a"}})
    wait_until(lambda: '{"id":17,"top":100.5}\n{"id":"A-17","top":"n/a"}' in said())


def test_follow_prints_each_new_result_into_a_pipe(site, start):
    site.create()
    site.create("U", cleanup="compact")
    site.send({"name": "old"}, to="U", at=TODAY - DAY)
    sql = site.named("select max(n) as top, (select count(*) from U) as names from T")
    process, said = start("query", sql, "--from", "-1h", "--follow", "--json")
    wait_until(lambda: "top" in said())
    for n, count in ((1, 2), (0, 2), (1.5, 3)):
        site.send({"n": n})
        wait_until(lambda count=count: said().count("top") == count)
    process.send_signal(signal.SIGINT)
    assert process.wait(PATIENCE) == 0
    note, *results = said().splitlines()
    assert "has no records yet" in note
    assert results == ['{"top":null,"names":0}', "", '{"top":1,"names":0}', "", '{"top":1.5,"names":0}']


def test_follow_leaves_out_a_record_from_ten_years_ahead_and_says_so(site, start):
    site.create()
    site.send({"n": 99}, key="logger", at=TODAY + 3650 * DAY)
    site.send({"n": 1})
    _, said = start("query", site.named("select max(n) as top from T"), "--from", "-1h", "--follow", "--json")
    wait_until(lambda: "top" in said())
    note, result = said().splitlines()
    assert (f"left out 1 record of {site.t} (logger)" in note, result) == (True, '{"top":1}')


def test_follow_redraws_a_terminal(site):
    pty = pytest.importorskip("pty")
    site.create()
    site.send(*({"n": n} for n in range(50)))
    ours, theirs = pty.openpty()
    command = [*ZBROKER, "query", site.named("select n from T order by n desc"), "--follow"]
    with subprocess.Popen(command, stdout=theirs, stderr=theirs, env=os.environ | {"LINES": "10"}) as process:
        os.close(theirs)
        screen = b""
        try:
            for rows in (b"the first 6 of 50 rows", b"the first 6 of 51 rows"):
                while rows not in screen:
                    screen += os.read(ours, 4096)
                site.send({"n": 777}) if b"777" not in screen else None
        finally:
            process.kill()
            os.close(ours)
    assert [b"777" in drawn for drawn in screen.split(b"\x1b[2J")] == [False, False, True]


def test_a_view_follows_through_a_kill_a_second_copy_and_a_fail_over(tmp_path, start, state_folder):
    with ClusterProcesses(tmp_path / "cluster", topics={"fsync": "never"}).start(PATIENCE) as cluster:
        servers = cluster.servers
        with Admin(servers, PATIENCE) as admin, Producer(servers, serializer="json") as producer:
            admin.create_topic("t", 3, retention="forever")
            sent = []

            def send_and_see():
                sent.append(producer.send("t", {"n": 1}, "a").result(PATIENCE))
                wait_until(lambda: rows_of(servers, "v") == [{"k": "a", "n": len(sent)}])

            def start_worker():
                process, said = start("view", "run", "v", TOTALS, "--servers", servers, "--timeout", "3")
                wait_until(lambda: "up to date" in said() or "waiting for the first" in said())
                return process, said

            killed, _ = start_worker()
            send_and_see()
            killed.kill()
            killed.wait()
            older, older_said = start_worker()
            send_and_see()
            newer, _ = start_worker()
            send_and_see()
            cluster.kill(cluster.leader_of("v"))
            send_and_see()
            assert (older.wait(PATIENCE), "a newer worker has taken over" in older_said()) == (1, True)
            send_and_see()
            newer.terminate()
            assert newer.wait(PATIENCE) == 0
            assert admin.describe_group("v").lag == 0
        assert not [*state_folder.glob("view-*"), *state_folder.glob("columns/readers/*")]


@pytest.mark.keyless("the services have no key")
def test_a_service_waits_for_its_input_and_its_finding_names_a_mistyped_column(tmp_path):
    def causes():
        return {one.subject: one.sentence for one in findings(admin)}

    with contextlib.closing(NodeProcess(tmp_path)) as node:
        admin = node.start(PATIENCE).admin
        admin.create_topics(["other", "zbroker.notify.0"])
        views = {"v": TOTALS, "typo": "select max(nn) as n from t"}
        set_services(node, {name: {"zbroker": f"view run {name} '{sql}'"} for name, sql in views.items()})
        node.send_signal(signal.SIGHUP)
        assert wait_until(lambda: causes().get("v")).endswith("no topic 't'; choose one of other")
        assert [one.missing_topic for one in findings(admin) if one.subject == "v"] == ["t"]
        admin.create_topic("t")
        with Producer(node.servers, serializer="json", key=node.key) as producer:
            producer.send("t", {"n": 1}, "a").result(PATIENCE)
        wait_until(lambda: list(causes()) == ["typo"] and '"nn"' in causes()["typo"])
        wait_until(lambda: rows_of(node.servers, "v") == [{"k": "a", "n": 1}])
        assert [admin.describe_service(name)[0].restarts for name in views] == [0, 0]


def test_a_service_with_the_least_rights_raises_a_finding_and_recovers(tmp_path):
    cluster_key(tmp_path / "cluster.key").write()
    node = NodeProcess(tmp_path, key=tmp_path / "cluster.key", topics={"fsync": "never"})
    (tmp_path / "views.yaml").write_text("views:\n  v: {sql: 'select _key as k, n from t', key_field: n}\n")
    with contextlib.closing(node), Admin(node.servers, PATIENCE, key=node.key) as admin:
        node.start(PATIENCE)
        admin.create_topics(["t", "v"], cleanup="compact")
        admin.add_user("views", tmp_path / "views.key", read=["t", "v"], write="v", group="v")
        entry = {"zbroker": "view run --config views.yaml --wait-for-cluster", "key": str(tmp_path / "views.key")}
        set_services(node, {"views": entry})
        node.send_signal(signal.SIGHUP)
        with Producer(node.servers, serializer="json", key=node.key) as producer:
            producer.send("t", {"n": 1}, "a").result(PATIENCE)
            wait_until(lambda: rows_of(node.servers, "v", key=node.key))
            wait_until(lambda: admin.describe_topic("v").view, "the view's columns")
            producer.send("t", {"n": 1}, "b").result(PATIENCE)
            (finding,) = wait_until(lambda: findings(admin), "the finding")
            assert (finding.subject, finding.unhealthy) == ("v", True)
            assert "two rows have the same n" in finding.sentence
            producer.send("t", {"n": 2}, "b").result(PATIENCE)
            wait_until(lambda: not findings(admin), "the end of the finding")
        assert rows_of(node.servers, "v", key=node.key) == [{"k": "a", "n": 1}, {"k": "b", "n": 2}]
        assert admin.describe_service("views")[0].restarts == 0
        (tmp_path / "views.yaml").write_text("views:\n  v: {sql: selec 1}\n")
        assert "syntax error" in CommandLine()("config check", str(node.config), status=1)


DAILY = "select _timestamp::date as day, sum(n) as n from T group by all"


@pytest.mark.parametrize("command", ["topic delete V", "topic delete-records V --before latest", "group delete V"])
def test_a_script_needs_yes_to_lose_final_rows(site, command):
    site.create()
    for day in (3, 2, 1):
        site.send({"n": day}, at=TODAY - day * DAY)
    site.refresh(DAILY, each="day")
    site.admin.delete_records(site.t, 0, 1)  # while no worker runs
    said = CommandLine()(site.named(command), status=1)
    assert f"to lose the final rows of {site.v}, which cannot be computed again, add --yes" in said
    assert len(site.rows()) == 3
    CommandLine()(site.named(f"{command} --yes"))


@pytest.mark.parametrize("has_input", [True, False])
def test_a_script_deletes_a_view_only_if_it_can_be_computed_again(site, has_input):
    site.create()
    site.send({"n": 1}, at=TODAY - DAY)
    site.refresh(DAILY, each="day")
    if not has_input:
        site.admin.delete_topic(site.t)
    CommandLine()(f"topic delete {site.v}", status=0 if has_input else 1)
    assert (site.v in [topic.name for topic in site.admin.topics()]) != has_input


@pytest.mark.parametrize("first", ["Asia/Tokyo", "<+0917>-9:17"])
def test_a_view_keeps_the_zone_of_its_first_start(site, first):
    def run_in(zone, sql):
        command = [*ZBROKER, "view", "run", site.v, site.named(sql), "--from", "2026-03-03", "--until-end"]
        subprocess.run(command, env=os.environ | {"TZ": zone}, check=True, timeout=PATIENCE)
        return site.rows()

    site.create()
    site.send({"n": 1}, at=1772481600000)  # 2026-03-02T20:00Z
    assert run_in(first, DAILY) == [{"day": "2026-03-03", "n": 1}]
    site.send({"n": 2}, at=1772481600000)
    assert run_in("America/New_York", f"{DAILY} -- edited") == [{"day": "2026-03-03", "n": 3}]


def test_the_group_of_a_view_cannot_be_reset(site):
    site.create()
    site.send({"n": 1}, at=TODAY - DAY)
    site.refresh(DAILY, each="day")
    before = site.admin.describe_group(site.v).offsets
    said = CommandLine()(f"group reset {site.v} --to earliest --yes", status=1)
    assert f"`zbroker group delete {site.v}`" in said
    assert site.admin.describe_group(site.v).offsets == before
