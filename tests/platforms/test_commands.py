"""Each client command does its usual job against a real node. test_every_command.py sees to it that none is missing.

What a command means is tested elsewhere. Here it meets another system, another processor or older libraries.
"""

from __future__ import annotations

import contextlib
import http.client
import http.server
import json
import sqlite3
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
import zmq
from support.command_line import CommandLine
from support.patience import PATIENCE

from zbroker import Producer, TransactionAborted
from zbroker.base.system import WINDOWS
from zbroker.shared.security.keys import cluster_key
from zbroker.streams import App
from zbroker.testing.nodes import ClusterProcesses, NodeProcess, free_ports, wait_for

pytestmark = [pytest.mark.platforms, pytest.mark.timeout(900)]

with_all_extras = pytest.mark.platforms("windows", "arm", "lowest")
"""A 32-bit system has no wheels of duckdb, pyarrow, psycopg or the Kafka gateway's libraries."""

READINGS = b'{"oven": "a", "celsius": 180}\n{"oven": "b", "celsius": 183}\n'


def write(name: str, text: str) -> None:
    Path(name).write_text(text, encoding="utf-8")


def values(cli: CommandLine, topic: str) -> list[str]:
    return cli(f"consume {topic} --from earliest --until-end").splitlines()


def load_readings(cli: CommandLine, topic: str) -> None:
    cli(f"topic create {topic}")
    cli(f"produce {topic} --jsonl --key-field oven", stdin=READINGS)


def request(port: int, method: str, path: str, body: bytes | None = None, **headers: str) -> tuple[int, bytes]:
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=PATIENCE)) as connection:
        connection.request(method, path, body, headers)
        response = connection.getresponse()
        return response.status, response.read()


# Topics and records ---


def test_topics(cli: CommandLine) -> None:
    assert "2 partitions" in cli("topic create parts --partitions 2")
    assert "parts" in cli("topic list").split()
    assert "retention=30d" in cli("topic alter parts --set retention=30d")
    assert len(json.loads(cli("topic describe parts --json"))["partitions"]) == 2
    assert "starts at offset 0" in cli("topic delete-records parts --partition 0 --before 0")
    assert "erased 0 records" in cli("topic erase parts --from 2026-03-01 --once gap.csv")
    assert "has a leader" in cli("topic accept-loss parts --partition 0", status=1)
    cli("topic delete parts")
    assert "parts" not in cli("topic list").split()


def test_bytes_pass_through_the_standard_streams_unchanged(cli: CommandLine) -> None:
    records = "Größe 温度\0a\r\nb\n\x1a\0".encode() + b"\xff\0"
    cli("topic create raw")
    cli.process("produce raw --null", stdin=records)
    assert cli.process("consume raw --null --from earliest --until-end") == records


def test_a_file_is_loaded_once_with_the_times_of_its_zone(cli: CommandLine) -> None:
    rows = b"room,at,celsius\r\nhall,2025-01-15 12:00,18\r\nhall,2025-07-15 12:00,24\r\n"
    cli("topic create rooms --set retention=forever")
    for _ in range(2):
        cli("produce rooms --csv --once logger --time-field at --time-zone Europe/Berlin", stdin=rows)
    times = cli("consume rooms --from earliest --until-end --format '%T\\n'")
    assert times.split() == ["1736938800000", "1752573600000"]


def test_an_outbox_keeps_a_record_until_a_node_answers(cli: CommandLine) -> None:
    with Producer(f"127.0.0.1:{free_ports()}", outbox="outbox.db") as offline:
        offline.send("robots", b"17.5").result(PATIENCE)
    assert cli("outbox outbox.db").splitlines()[1].split()[:2] == ["robots", "1"]
    cli("topic create robots")
    cli("produce robots --outbox outbox.db")
    assert values(cli, "robots") == ["17.5"]


def test_schemas(cli: CommandLine) -> None:
    load_readings(cli, "checked")
    write("schema.json", cli.process("schema infer checked").decode())
    cli("schema check checked schema.json")
    cli("schema set checked schema.json")
    assert "celsius" in cli("schema show checked")
    assert "celsius" in cli("produce checked", stdin=b'{"oven": "c", "celsius": "hot"}\n', status=1)
    cli("schema remove checked")
    cli("produce checked", stdin=b"anything\n")
    assert len(values(cli, "checked")) == 3


def test_groups(cli: CommandLine) -> None:
    load_readings(cli, "shared")
    assert len(cli("consume shared --group billing --from earliest --until-end").splitlines()) == 2
    assert "billing" in cli("group list").split()
    cli("group describe billing --max-lag 0")
    cli("group reset billing --to earliest --yes")
    cli("group describe billing --max-lag 1", status=1)
    cli("group delete billing")
    assert "billing" not in cli("group list").split()


def test_tables(cli: CommandLine) -> None:
    cli("topic create settings --partitions 1 --set cleanup=compact")
    assert cli("table put settings oven.limit 220") == "0\n"
    assert cli("table get settings oven.limit") == "220\n"
    assert cli("table list settings oven.") == "oven.limit=220\n"
    with cli.serving("table watch settings", ready="oven.limit=220"):
        cli("table put settings oven.door open")
        wait_for(lambda: b"oven.door=open" in Path("serving.log").read_bytes(), PATIENCE, "the change")
    cli("table delete settings oven.limit")
    assert cli("table list settings") == "oven.door=open\n"
    assert cli.process("table lock settings oven.lock --ttl 2m --", sys.executable, "-c", "print(7)").strip() == b"7"


def test_queues(cli: CommandLine) -> None:
    write("job.py", "import sys\nvalue = sys.stdin.read()\nprint(value)\nsys.exit(value != 'good')")
    cli("topic create photos scans")
    cli("queue declare resize photos scans --set attempts=1")
    cli("produce photos", stdin=b"good\nbad\n")
    assert cli.process("work --queue resize --until-empty --", sys.executable, "job.py").split() == [b"good", b"bad"]
    assert "resize" in cli("queue list").split()
    assert "photos/0/1" in cli("queue jobs resize --state dead")
    cli("queue describe resize --max-dead 0", status=1)
    assert "1 job" in cli("queue redrive resize --all")
    assert "1 job" in cli("queue discard resize photos/0/1")
    assert "dropped" in cli("queue purge resize")
    assert "now has photos" in cli("queue remove-topic resize scans")
    cli("queue delete resize")
    assert "resize" not in cli("queue list").split()


def test_transactions(cli: CommandLine, shared_node: NodeProcess) -> None:
    cli("topic create debits")

    def write_and_get_aborted(producer: Producer) -> None:
        with producer.transaction() as transaction:
            transaction.send("debits", b"30").result(PATIENCE)
            assert "bank-1" in cli("transaction list").split()
            assert "debits" in cli("transaction describe bank-1")
            cli("transaction abort bank-1")

    with Producer(shared_node.servers, transactional_id="bank-1") as producer, pytest.raises(TransactionAborted):
        write_and_get_aborted(producer)
    assert values(cli, "debits") == []


def test_apply(cli: CommandLine) -> None:
    write("resources.yaml", "topics:\n  applied: {partitions: 3}\n")
    cli("apply resources.yaml")
    assert len(json.loads(cli("topic describe applied --json"))["partitions"]) == 3


# Stream apps and bridges ---

APP = """
from zbroker.streams import App, count

app = App("counting")
app.stream("lines", str).filter(lambda line: 1 / (line != "bad")).key(str.lower).aggregate(n=count()).to("counts")
"""


def test_stream_apps(cli: CommandLine, shared_node: NodeProcess, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "path", list(sys.path))  # the command adds the app's folder
    write("counting_app.py", APP)
    cli("topic create lines counts")
    cli("produce lines", stdin=b"bad\nTo\nto\n")
    failure = cli(f"app run counting_app.py --until-end --servers {shared_node.servers}", status=1)
    assert "ZeroDivisionError" in failure
    assert "has stopped" in cli("app show counting")
    cli("app skip counting")
    cli(f"app run counting_app.py --until-end --workers 2 --servers {shared_node.servers}")
    assert values(cli, "counts")[-1] == '{"n":2}'
    assert "counting" in cli("app list").split()
    cli("app reset counting")
    cli("app delete counting")
    assert "counting" not in cli("app list").split()


def test_a_record_that_an_app_has_set_aside_is_retried(cli: CommandLine, shared_node: NodeProcess) -> None:
    names = {}
    app = App("naming", on_error="rejected")
    app.stream("ids", str).map(lambda number: names[number]).to("names")
    cli("topic create ids names rejected")
    cli("produce ids", stdin=b"7\n")
    with app.started(shared_node.servers):
        # The record is in the topic before the task's first commit, from which `app retry` learns of that topic.
        wait_for(lambda: "had this error last" in cli("app show naming"), PATIENCE, "the record to fail")
        assert values(cli, "rejected")
        names["7"] = "oven"
        assert "retried 1 record" in cli("app retry naming")
        assert "oven" in wait_for(lambda: values(cli, "names"), PATIENCE, "the result")[0]


def test_a_bridge_to_a_zeromq_socket(cli: CommandLine) -> None:
    cli("topic create bridged")
    cli("produce bridged", stdin=b"17.5\n")
    with zmq.Context() as context, context.socket(zmq.PULL) as socket:
        port = socket.bind_to_random_port("tcp://127.0.0.1")
        cli(f"bridge topic:bridged push:tcp://127.0.0.1:{port} --from earliest --until-end")
        assert socket.poll(1000 * PATIENCE)
        assert socket.recv_multipart()[-1] == b"17.5"


@with_all_extras
def test_a_bridge_to_a_database(cli: CommandLine) -> None:
    load_readings(cli, "rows")
    cli("bridge topic:rows sql:sqlite:///plant.db --table ovens --group rows --from earliest --until-end")
    with contextlib.closing(sqlite3.connect("plant.db")) as database:
        assert sorted(database.execute("select _key, celsius from ovens")) == [("a", 180), ("b", 183)]


@with_all_extras
def test_an_archive_and_its_queries(cli: CommandLine) -> None:
    load_readings(cli, "history")
    cli("bridge topic:history parquet:plant --group history --until-end")
    cli("produce history --jsonl --key-field oven", stdin=b'{"oven": "c", "celsius": 189}\n')
    cli("topic delete-records history --partition 0 --before 2")
    assert cli("query 'select avg(celsius) as mean from history' --archive plant --csv").split() == ["mean", "184.0"]
    cli("query 'select _offset, celsius from history' --archive plant --plot ovens.png")
    assert Path("ovens.png").read_bytes().startswith(b"\x89PNG")
    cli("view run means 'select avg(celsius) as mean from history' --archive plant --until-end")
    assert "means" in cli("view list").split()
    assert cli("query 'select mean from means' --csv").split() == ["mean", "184"]
    cli("topic delete history")
    cli("topic create history")
    cli("topic purge-deleted history --archive plant --yes")
    assert not list(Path("plant").rglob("*_p0_*.parquet"))


# Commands that serve ---


def test_web(cli: CommandLine) -> None:
    port = free_ports(1)
    cli("topic create posted")
    with cli.serving(f"web --listen 127.0.0.1:{port}", ready="until Ctrl-C"):
        assert request(port, "POST", "/topics/posted?key=store-9", b"4.50")[0] == 200
    assert cli("consume posted --from earliest --until-end --key-separator =") == "store-9=4.50\n"


@with_all_extras
def test_sql(cli: CommandLine) -> None:
    import psycopg

    port = free_ports(1)
    load_readings(cli, "drawn")
    with (
        cli.serving(f"sql --listen 127.0.0.1:{port}", ready="until Ctrl-C"),
        psycopg.connect(host="127.0.0.1", port=port, user="grafana") as db,
    ):
        assert db.execute("select celsius from drawn where _key = %s", ["b"]).fetchall() == [(183,)]
        assert ("drawn",) in db.execute("select table_name from information_schema.tables").fetchall()


def test_console(cli: CommandLine) -> None:
    port = free_ports(1)
    with cli.serving(f"console --no-browser --listen 127.0.0.1:{port}", ready=r"#token=(\S+)\s") as link:
        assert request(port, "GET", "/static/mesh.js")[0] == 200
        token = json.dumps({"token": link[1]}).encode()
        headers = {"origin": f"http://127.0.0.1:{port}", "content-type": "application/json", "x-zbroker-console": ""}
        status, answer = request(port, "POST", "/api/sign-in", token, **headers)
        assert status == 200, answer
        assert json.loads(answer)["proof"]


def test_plain(cli: CommandLine) -> None:
    port = free_ports(1)
    cli("topic create texts")
    with (
        cli.serving(f"plain --listen 127.0.0.1:{port}", ready="listens on"),
        zmq.Context() as context,
        context.socket(zmq.REQ) as socket,
    ):
        socket.setsockopt(zmq.RCVTIMEO, 1000 * PATIENCE)
        socket.setsockopt(zmq.LINGER, 0)
        socket.connect(f"tcp://127.0.0.1:{port}")

        def ask(*frames: bytes) -> list[bytes] | None:
            socket.send_multipart(frames)
            outcome, *rest = socket.recv_multipart()
            assert outcome in (b"ok", b"retry"), rest
            return rest if outcome == b"ok" else None

        (ticket,) = wait_for(lambda: ask(b"ticket", b"texts"), PATIENCE, "a ticket")
        wait_for(lambda: ask(b"produce", ticket, b"store-7", b"12.00"), PATIENCE, "the record to be stored")
    assert values(cli, "texts") == ["12.00"]


@pytest.mark.platforms("arm", "lowest")
def test_kafka(cli: CommandLine) -> None:
    from confluent_kafka import Producer as KafkaProducer

    address = f"127.0.0.1:{free_ports(1)}"
    cli("topic create snappy")
    with cli.serving(f"kafka --listen {address}", ready="is ready"):
        producer = KafkaProducer({"bootstrap.servers": address, "compression.type": "snappy"})
        producer.produce("snappy", b"a" * 1000)
        assert producer.flush(PATIENCE) == 0
    assert values(cli, "snappy") == ["a" * 1000]


def test_notify(cli: CommandLine) -> None:
    posted = []

    class Hook(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            posted.append(json.loads(self.rfile.read(int(self.headers["content-length"]))))
            self.send_response(200)
            self.end_headers()

    with http.server.HTTPServer(("127.0.0.1", 0), Hook) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        assert "has taken the message" in cli(f"notify --test json://127.0.0.1:{server.server_port}/hook")
    assert [bool(message["message"]) for message in posted] == [True]


# Files ---


def test_commands_on_files_alone(cli: CommandLine) -> None:
    cli("config init node1.yaml")
    assert "ok: node node1" in cli("config check node1.yaml")
    assert "_ZBROKER_COMPLETE" in cli("completion fish")
    cli("key new")
    first = Path("cluster.key").read_bytes()
    cli("key rotate")
    cli("key promote")
    cli("key retire")
    assert Path("cluster.key").read_bytes() != first


def test_a_folder_for_a_deployment(cli: CommandLine) -> None:
    """A whole deployment needs machines with systemd, so this one ends when it has read its folder."""
    cli("cluster init plant --node hall=127.0.0.1")
    assert Path("plant/hall").is_dir()
    assert ("WSL" if WINDOWS else "hall") in cli("cluster deploy plant --dry-run --node cellar", status=1)


# Operating a cluster ---


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterProcesses]:
    """Two nodes with keys, of which node1 votes."""
    folder = tmp_path_factory.mktemp("pair")
    cluster_key(folder / "cluster.key").write()
    with contextlib.closing(ClusterProcesses(folder, 2, voters=["node1"], key=folder / "cluster.key")) as cluster:
        yield cluster.start(PATIENCE)


def use(cluster: ClusterProcesses, monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes a cluster the commands' default, and starts a node that an earlier test has stopped."""
    cluster.start(PATIENCE)
    monkeypatch.setenv("ZBROKER_SERVERS", cluster.nodes["node1"].servers)
    monkeypatch.setenv("ZBROKER_KEY", cluster.nodes["node1"].key)


def test_users(cli: CommandLine, pair: ClusterProcesses, monkeypatch: pytest.MonkeyPatch) -> None:
    use(pair, monkeypatch)
    cli("topic create sensors --replicas 1")
    cli("user add robot --write sensors")
    cli("produce sensors --key robot.key", stdin=b"1\n")
    assert "read" in cli("user allow robot --read sensors")
    assert "read" not in cli("user deny robot --read sensors")
    cli("user password robot --stdin", stdin=b"a long password for a robot\n")
    cli("user rotate robot --out new.key")
    cli("user retire robot")
    assert "trusts" in cli("key refresh new.key")
    write("users.yaml", "robot: {write: [sensors]}\nmaria: {admin: true}\n")
    cli("user apply users.yaml")
    cli("user remove robot")
    assert [line.split()[0] for line in cli("user list").splitlines()[1:]] == ["maria"]


def test_backup_and_restore(cli: CommandLine, pair: ClusterProcesses, monkeypatch: pytest.MonkeyPatch) -> None:
    load_readings(cli, "saved")
    before = values(cli, "saved")
    cli("backup copy --topic saved")
    use(pair, monkeypatch)
    cli("restore copy")
    assert values(cli, "saved") == before


def test_nodes_and_their_logs(cli: CommandLine, pair: ClusterProcesses, monkeypatch: pytest.MonkeyPatch) -> None:
    use(pair, monkeypatch)
    cli("topic create moved --replicas 1")
    cli("produce moved", stdin=b"a record that moves\n")
    cli("topic move moved --partition 0 --to node2 --wait")
    assert "2 of 2 up" in cli(f"cluster status --wait {PATIENCE}")
    assert "feature level" in cli("cluster finish-upgrade")
    assert "nothing to cancel" in cli("cluster rebalance --cancel")
    assert "node2 stays" in cli("cluster remove node2 --cancel")
    assert "voters are node1, node2" in cli("cluster add-voter node2")
    assert "no longer votes" in cli("cluster remove-voter node2")
    assert "drained node2" in cli("cluster drain node2")
    assert "node2" in cli("cluster events")
    # These three are for lost machines, so a healthy cluster refuses them.
    assert "node2" in cli("cluster replace-voter node2", status=1)
    assert "node2" in cli("cluster forget-node node2", status=1)
    assert "controller" in cli("cluster accept-loss", status=1)
    assert pair.stop("node2", PATIENCE) == 0
    cli("log verify", str(pair.nodes["node2"].data))
    assert "a record that moves" in cli("log show --records", str(pair.nodes["node2"].data))


def test_mqtt_commands(cli: CommandLine) -> None:
    assert "created the topic mqtt" in cli("mqtt init")
    assert json.loads(cli("mqtt status --json"))["sessions"] == []


@pytest.mark.platforms("arm", "32bit", "lowest")
def test_a_node_with_a_service_and_an_mqtt_server(
    cli: CommandLine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node on Windows has neither. test_linux_node.py runs the commands for services there."""
    from paho.mqtt.publish import single

    port = free_ports()
    services = {"clock": {"command": ["sleep", "3600"]}}
    cluster = {"name": "test", "nodes": {"node1": f"127.0.0.1:{port}"}, "services": services}
    with contextlib.closing(NodeProcess(tmp_path / "node", port=port, cluster=cluster, mqtt={})) as node:
        node.start(PATIENCE).start_mqtt(PATIENCE)
        monkeypatch.setenv("ZBROKER_SERVERS", node.servers)
        single("hall/oven", "180", qos=1, hostname="127.0.0.1", port=int(node.mqtt.rpartition(":")[2]))
        assert values(cli, "mqtt") == ["180"]
        assert "no retained message matches" in cli("mqtt forget --retained hall/#")

        wait_for(lambda: "running" in cli("service list"), PATIENCE, "the service to run")
        assert "restarting clock" in cli("service restart clock")
        cli("service stop clock")
        assert "stopped" in cli("service describe clock")
        cli("service start clock")
        wait_for(lambda: "running" in cli("service list"), PATIENCE, "the service to run again")
