"""Schemas, an archive, web readers, notifications and scheduled services. Any release with these can run it.

`bakery.py FOLDER` leaves there: `data`, the folder of a stopped node, with `services.json` and the table of `zbroker
notify`; `backup`; `archive`, with the first four of six readings; and `kept.json`, with what users and clients keep.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import urllib.request
import zlib
from contextlib import closing, contextmanager
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from zbroker import Admin, KeyValueTable, Producer
from zbroker.backup import backup
from zbroker.operations.notify.context import Context, NotifySettings
from zbroker.operations.notify.destination import Destination
from zbroker.operations.notify.shared_ledger import SavedSilences, ledger_topic
from zbroker.operations.notify.silence import Silence
from zbroker.testing.nodes import running_node, wait_for
from zbroker.testing.web import WebProcess

sys.path.append(str(Path(__file__).parents[2]))  # a release runs this program without `tests` on its path
from support.patience import PATIENCE

ZBROKER = [sys.executable, "-m", "zbroker"]
BEGIN = 1_767_225_600_000
SCHEMA = {
    "type": "object",
    "properties": {"n": {"type": "integer"}, "celsius": {"type": "number"}},
    "required": ["n"],
}
NOTES = {0: "warm", 1: "hot"}
"""The values of a field that the schema lacks, by the reading's number."""
EACH_SECOND = "* * * * * *"
SILENCES_KEY = "silent.doors.86400000"


def send_readings(servers, numbers):
    """Writes a reading for each number: even ones to partition 0, and odd ones to partition 1."""
    with Producer(servers, serializer="json") as producer:
        for number in numbers:
            reading = {"n": number, "celsius": 180.5 + number, "note": NOTES.get(number)}
            partition = number % 2
            options = {"partition": partition, "timestamp": BEGIN + number, "headers": [("unit", b"C")]}
            producer.send("ovens", reading, f"oven-{partition}", **options).result()


def archive(servers, folder):
    """Archives the readings that are in no file yet. Returns the bridge's log."""
    return bridge(servers, "topic:ovens", f"parquet:{folder}/archive", "--group", "history", "--until-end")


def bridge(servers, *arguments):
    """Runs a bridge until it ends. Returns its log."""
    command = [*ZBROKER, "bridge", *arguments, "--servers", servers]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE)
    assert done.returncode == 0, done.stderr
    return done.stderr


def request(url, **options):
    """Returns the headers and the text of an HTTP response."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(urllib.request.Request(url, **options), timeout=PATIENCE) as response:
        return response.headers, response.read().decode()


def events(url, **options):
    """Returns the fields of each event with data, from a stream that ends."""
    _, text = request(url, **options)
    found = []
    for block in text.split("\n\n"):
        fields = dict(line.split(": ", 1) for line in block.splitlines() if ": " in line)
        if "data" in fields:
            found.append(fields)
    return found


def read_over_http(servers, scratch):
    """Returns the events of two streams, the `next` of a page, and the `ETag` of a table's key."""
    with WebProcess(scratch, servers) as web:
        streams = {
            start: events(f"{web.url}/events?topic=ovens&from={start}&until=latest")
            for start in ("earliest", "last-values")
        }
        _, page = request(f"{web.url}/topics/ovens/records?limit=3")
        request(f"{web.url}/tables/recipes/rye", method="PUT", data=b"220")
        headers, _ = request(f"{web.url}/tables/recipes/rye")
    return {"streams": streams, "next": json.loads(page)["next"], "etag": headers["ETag"]}


@contextmanager
def notifying(servers, *arguments):
    """Runs `zbroker notify` during a block."""
    with subprocess.Popen([*ZBROKER, "notify", *arguments, "--servers", servers]) as process:
        try:
            yield
            process.terminate()
            assert process.wait(PATIENCE) == 0
        finally:
            process.kill()


def row(table, key):
    """Returns a decoded row of the table of `zbroker notify`; an empty list if there is none."""
    record = table.get(key)
    return [] if record is None else json.loads(zlib.decompress(record.value))


class Accepting(BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(200)
        self.end_headers()


def report_silent_mixer(servers, topic):
    """Has `zbroker notify` report a silent key to a webhook. Returns the webhook's URL."""
    with Producer(servers) as producer:
        producer.send("mixers", "on", "mixer-1")
    with HTTPServer(("127.0.0.1", 0), Accepting) as server:
        server.timeout = PATIENCE
        url = f"json://127.0.0.1:{server.server_port}/bakery"
        key = Destination(url, 1).id
        with notifying(servers, url, "--silent", "mixers=2s"), KeyValueTable(servers, topic) as table:
            server.handle_request()
            wait_for(lambda: row(table, key), PATIENCE, "the ledger")
    return url


def save_silence(servers, admin, topic):
    """Saves the row that `--silent doors=1d` would write after almost a day."""
    settings = NotifySettings(servers, PATIENCE, 120, {}, (), None, None)
    context = Context(settings, admin, print, print, "test")
    with closing(SavedSilences(context, topic, SILENCES_KEY)) as saved:
        saved.write({"gate": Silence(86_000, BEGIN)})


def set_services(node, services):
    """Writes services into a node's file."""
    config = json.loads(node.config.read_text())
    config["services"] = services
    node.config.write_text(json.dumps(config))


def run_services(node):
    """Runs a stopped node until one service has succeeded and one has failed. Returns the services.

    The yearly service is first due just after the node has stopped, so any later start has a run to make up.
    """
    due = datetime.now(UTC) + timedelta(seconds=30)
    services = {
        "good": {"command": ["true"], "schedule": EACH_SECOND},
        "bad": {"command": ["sh", "-c", "exit 3"], "schedule": EACH_SECOND},
        "yearly": {"command": ["true"], "schedule": f"{due.second} {due.minute} {due.hour} {due.day} {due.month} *"},
    }
    set_services(node, services)
    node.start()
    with Admin(node.servers) as admin:
        wait_for(lambda: {one.last_status for one in admin.services()} == {0, 3, None}, PATIENCE, "the runs")
    assert node.stop() == 0
    assert datetime.now(UTC) < due
    return services


def main(target):
    target.mkdir()
    os.environ["TZ"] = "UTC"
    with tempfile.TemporaryDirectory() as scratch, running_node(Path(scratch), key="") as node:
        servers = node.servers
        with Admin(servers) as admin:
            admin.create_topic("ovens", 2, retention="forever")
            admin.create_topics(["scales", "trials", "mixers", "doors"], retention="forever")
            admin.create_topic("recipes", cleanup="compact")
            admin.set_schema("ovens", SCHEMA)
            admin.set_schema("scales", SCHEMA, encoding="msgpack")
            admin.set_schema("trials", SCHEMA, mode="warn")
            send_readings(servers, range(4))
            archive(servers, target)
            kept = read_over_http(servers, Path(scratch))
            send_readings(servers, range(4, 6))
            kept["table"] = ledger_topic(admin.cluster().id)
            kept["url"] = report_silent_mixer(servers, kept["table"])
            save_silence(servers, admin, kept["table"])
        backup(servers, target / "backup")
        assert node.stop() == 0
        kept["services"] = run_services(node)
        shutil.copytree(node.data, target / "data", ignore=shutil.ignore_patterns("reserve*"))
    (target / "kept.json").write_text(json.dumps(kept, indent=1))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
