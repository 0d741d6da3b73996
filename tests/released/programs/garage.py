"""MQTT's snapshot, passwords and rights, an outbox, a load with `--once`, and an app at work, of the sixth release.

`garage.py FOLDER` leaves there: `data`, the folder of a node that was stopped; `cluster.key`; `vehicle`, the outbox of
a killed producer; `state`, the app's local copy; and `kept.json`, with the passwords, and with the results that the
release itself gives when the app continues.
"""

import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from zbroker import Producer
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import free_ports, running_node

sys.path.append(str(Path(__file__).parents[2]))  # a release runs this program without `tests` on its path
from released.programs import open_windows
from released.programs.shop import records
from support.mqtt_devices import connected, publish, subscribe
from support.patience import PATIENCE

BEGIN = 1_767_225_600_000
APP = "lifts"
OUTPUTS = [f"{APP}-{output}" for output in open_windows.OUTPUTS + open_windows.OUTPUTS_OF_0_4]
KILLED_ONLINE = """
import math, os, sys
from zbroker import Producer
from zbroker.client.outbox import upload
upload.DELETE_DELAY = math.inf
producer = Producer(sys.argv[1], outbox=sys.argv[2])
producer.send("trips", "refused", key="van", partition=9)
producer.drain(60)
producer.send("trips", "stored, and still in the file", key="van")
producer.drain(60)
os._exit(0)
"""
KILLED_OFFLINE = """
import os, sys
from zbroker import Producer
producer = Producer(sys.argv[1], outbox=sys.argv[2])
producer.send("trips", "waiting", key="van", headers=[("unit", b"km")], timestamp=5)
producer.flush()
os._exit(0)
"""


def use_mqtt(node):
    """Leaves an absent session with a backlog, and a retained message. Returns each user's password."""
    node.admin.add_user("lift", None, publish="garage/lift/#")
    node.admin.add_user("panel", None, subscribe="garage/#")
    passwords = {name: node.admin.set_password(name) for name in ("lift", "panel")}
    with connected(node.mqtt, ("lift", passwords["lift"])) as lift:
        lift.publish("garage/lift/state", b"up", qos=1, retain=True).wait_for_publish(PATIENCE)
        with connected(node.mqtt, ("panel", passwords["panel"]), session="wall") as panel:
            subscribe(panel, "garage/+/height")
        publish(lift, [("garage/lift/height", b"1"), ("garage/lift/height", b"2")])
    node.admin.delete_records("mqtt", 0, 1)  # now only the snapshot has the retained message
    return passwords


def leave_an_outbox(servers, folder):
    folder.mkdir()
    for program, address in ((KILLED_ONLINE, servers), (KILLED_OFFLINE, f"127.0.0.1:{free_ports(1)}")):
        subprocess.run([sys.executable, "-c", program, address, folder / "outbox.db"], check=True)
    (folder / "outbox.db-reserve").unlink()


def load_tyres(servers, count):
    """Loads a file that has grown to so many rows."""
    rows = "".join(f"t{number % 3},{number}\n" for number in range(count))
    command = ["produce", "tyres", "--csv", "--key-field", "tyre", "--once", "tyres.csv", "--servers", servers]
    subprocess.run([sys.executable, "-m", "zbroker", *command], input=f"tyre,bar\n{rows}", text=True, check=True)


def send_readings(servers, numbers):
    with Producer(servers, serializer="json") as producer:
        for number in numbers:
            rng = random.Random(number)
            reading = {"number": number, "sensor": f"s{rng.randrange(6)}", "celsius": rng.randrange(9)}
            producer.send("readings", reading, timestamp=BEGIN + number * 700)


def results(servers):
    def describe(record):
        return json.dumps([record.key.decode(), record.timestamp, json.loads(record.value)], sort_keys=True)

    return {output: sorted(map(describe, records(servers, output))) for output in OUTPUTS}


def finish_the_app(servers, state):
    send_readings(servers, range(80, 120))
    open_windows.main(servers, state, APP, "1s", "--until-end")
    return results(servers)


def main(target):
    target.mkdir()
    key = target / "cluster.key"
    cluster_key(key).write()
    os.environ["ZBROKER_KEY"] = str(key)
    with tempfile.TemporaryDirectory() as scratch, running_node(Path(scratch), key=key, mqtt={}) as node:
        node.admin.create_topics(["mqtt", "trips", "readings", *OUTPUTS], retention="forever")
        node.admin.create_topic("tyres", 2, retention="forever")
        kept = {"passwords": use_mqtt(node.start_mqtt())}
        leave_an_outbox(node.servers, target / "vehicle")
        load_tyres(node.servers, 5)
        send_readings(node.servers, range(80))
        open_windows.main(node.servers, Path(scratch, "state"), APP, "1s")
        node.stop()
        shutil.copytree(node.data, target / "data", ignore=shutil.ignore_patterns("reserve*", "spares"))
        shutil.copytree(Path(scratch, "state"), target / "state")
        kept["results"] = finish_the_app(node.start().servers, Path(scratch, "state"))
    (target / "kept.json").write_text(json.dumps(kept, indent=1))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
