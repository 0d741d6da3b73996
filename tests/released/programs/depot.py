"""A queue, a table, transactions and bridges, each in the middle of its work. Any release with these can run it.

`depot.py FOLDER` leaves there: `data`, the folder of a node that was killed with a job leased and a transaction open;
`backup`, from just before that transaction; `depot.db`, a SQL sink's database; and `mqtt-client-id`.
"""

import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

from zbroker import Admin, Consumer, KeyValueTable, Producer, QueueWorker, job_headers
from zbroker.backup import backup
from zbroker.testing.nodes import running_node

BRIDGE = [sys.executable, "-m", "zbroker", "bridge"]
COPY = ["topic:readings", "topic:central", "--group", "uplink", "--until-end"]
BILLING = {"group": "billing", "instance": "desk", "start": "earliest", "auto_commit": False}
CENTURY_S = 36_500 * 86_400
"""A job with this delay is still delayed whenever the test runs."""


def sql_sink(folder):
    url = f"sql:sqlite:///{folder}/depot.db"
    return ["topic:readings", url, "--table", "readings", "--group", "archive", "--until-end"]


def mqtt_source(port):
    return [f"mqtt://127.0.0.1:{port}/depot/#", "topic:sensors"]


def send_readings(servers, numbers):
    with Producer(servers) as producer:
        for number in numbers:
            producer.send("readings", json.dumps({"n": number}), partition=number % 2)


def run_bridges(servers, target):
    """Archives and copies six readings. Two more wait."""
    send_readings(servers, range(6))
    for ends in (sql_sink(target), COPY):
        subprocess.run([*BRIDGE, *ends, "--servers", servers], check=True)
    send_readings(servers, range(6, 8))


def mqtt_client_id(servers):
    """The name with which a bridge connects to a broker, which keeps the bridge's session under it."""
    with socket.create_server(("127.0.0.1", 0)) as broker:
        command = [*BRIDGE, *mqtt_source(broker.getsockname()[1]), "--servers", servers]
        with subprocess.Popen(command) as bridge, broker.accept()[0] as connection:
            connect = connection.recv(1000)
            bridge.kill()
    return re.search(b"zbroker[0-9a-f]{16}", connect)[0].decode()


def fill_table(servers):
    with KeyValueTable(servers, "settings") as table:
        revision = table.put("limit", "220")
        table.create("owner", "line-1")
        table.put("limit", "230", expected=revision)
        table.create("lock", "line-2")
        table.delete("lock")


def work(servers):
    """Returns a worker that holds the job `leased`."""
    with Producer(servers) as producer:
        producer.send("photos", "delayed", headers=job_headers(delay=CENTURY_S))
        producer.send_many("photos", ["done", "dead", "retried", "leased"])
    worker = QueueWorker(servers, "photos", queue="resize", settings={"attempts": 7, "lease": "5s"})
    jobs = {}
    while len(jobs) < 4:
        jobs |= {job.value: job for job in worker.take(timeout=30, max_jobs=4 - len(jobs))}
    jobs[b"done"].ack()
    jobs[b"dead"].reject("not a photo")
    jobs[b"retried"].retry(delay=CENTURY_S, error="try much later")
    worker.flush()
    with Producer(servers) as producer:
        producer.send("photos", "waiting")
    return worker


def bill(tx, order):
    tx.send("bills", b"bill " + order.value).result()


def main(target):
    target.mkdir()
    with tempfile.TemporaryDirectory() as scratch, running_node(Path(scratch), key="") as node:
        servers = node.servers
        with Admin(servers) as admin:
            admin.create_topics(["photos", "orders", "bills", "sensors"], retention="forever")
            admin.create_topic("readings", 2, retention="forever")
            admin.create_topic("settings", cleanup="compact")
        run_bridges(servers, target)
        (target / "mqtt-client-id").write_text(mqtt_client_id(servers))
        fill_table(servers)
        worker = work(servers)

        with Producer(servers) as producer:
            producer.send_many("orders", ["a", "b", "c"])
        biller = Producer(servers, transactional_id="biller", transaction_timeout=600)
        consumer = Consumer(servers, "orders", **BILLING)
        orders = iter(consumer)
        with suppress(ValueError), biller.transaction() as tx:
            tx.send("bills", "aborted").result()
            raise ValueError
        with biller.transaction() as tx:
            bill(tx, next(orders))
            tx.commit_offsets(consumer)
        backup(servers, target / "backup")
        with biller.transaction() as tx:
            bill(tx, next(orders))
            tx.commit_offsets(consumer)
            node.kill()
            shutil.copytree(node.data, target / "data", ignore=shutil.ignore_patterns("reserve*"))
            shutil.rmtree(scratch)
            del worker
            os._exit(0)  # or the clients would wait for the node


if __name__ == "__main__":
    main(Path(sys.argv[1]))
