"""A Protobuf schema and its archive, rights with patterns, time maps and saved findings, of the seventh release.

`kiln.py FOLDER` leaves there: `data`, the folder of a stopped node, with `.times` files and `reports.json`;
`cluster.key`; `backup`; `archive`, with the first two of three ovens; and `kept.json`, with a password.
"""

import json
import os
import shutil
import sys
import tempfile
from pathlib import Path

from zbroker import Consumer, Producer
from zbroker.backup import backup
from zbroker.client.admin.batch_client import BatchClient
from zbroker.protocol.messages import BridgeDrops, PartOutcomes, ReportOutcomes
from zbroker.shared.security.keys import cluster_key
from zbroker.streams import App, count, tumbling
from zbroker.testing.nodes import wait_for

sys.path.append(str(Path(__file__).parents[2]))  # a release runs this program without `tests` on its path
from released.clocks import node_at
from released.programs import bakery
from support.patience import PATIENCE
from support.protobuf import OVENS, oven

BEGIN = bakery.BEGIN
HOUR = 3_600_000
STOPPED_AT = BEGIN + 10 * HOUR
FINDINGS = {
    "app_drops_late": "counts",
    "app_failing": "typo",
    "bridge_failing": "oven-2",
    "bridge_dropping": "feed",
    "outbox_clock_differs": "ahead",
    "schema_violations": "trials",
}
"""The findings that outlast a restart, each with a word of its text."""


def oven_number(number):
    return oven(f'name: "oven-{number}" celsius: {900.5 + number} state: HEATING door {{ open: true }} zones: {number}')


def send_ovens(servers, numbers):
    with Producer(servers) as producer:
        for number in numbers:
            producer.send("ovens", oven_number(number), timestamp=BEGIN + number)


def send_photos(servers):
    """Writes 15 large records of the second hour, and then a record of the first hour."""
    with Producer(servers, compression="none") as producer:
        for _ in range(15):
            producer.send("photos", bytes(50_000), timestamp=BEGIN + HOUR).result()
        producer.send("photos", b"late", timestamp=BEGIN)


def offsets_of_the_first_hour(servers):
    with Consumer(servers, "photos", start=("time", BEGIN), until=("time", BEGIN + HOUR)) as consumer:
        return [record.offset for record in consumer]


def findings(node):
    return {finding.code: finding.sentence for finding in node.admin.cluster().findings if finding.code in FINDINGS}


def cause_findings(node, state_dir):
    node.admin.set_schema("trials", bakery.SCHEMA, mode="warn")
    with Producer(node.servers) as producer:
        for timestamp in (BEGIN + HOUR, BEGIN):
            producer.send("trials", b'{"n": "one"}', "oven-1", timestamp=timestamp)
    app = App("counts", node.servers, state_dir=state_dir, clock="shared")
    app.stream("trials").window(tumbling("1m")).aggregate(n=count()).to("minutes")
    raising = PartOutcomes("alarms", is_typed=True, taken=900, raised=3, error="typo")
    refusing = PartOutcomes("db", is_typed=True, taken=9, malformed=1, rejected_key="oven-2", error="text")
    reports = [
        ReportOutcomes(topic="rejected", app="firing", program="1", parts=[raising]),
        ReportOutcomes(topic="rejected", program="1", parts=[refusing]),
        ReportOutcomes(topic="ovens", drops=BridgeDrops("feed", dropped=7, cause="full")),
        ReportOutcomes(topic="ovens", clock_lead=HOUR),
    ]
    with app.started(), BatchClient(node.servers, PATIENCE) as client:
        client.report_outcomes(reports)
        wait_for(lambda: findings(node).keys() == FINDINGS.keys(), PATIENCE, "the findings")


def main(target):
    target.mkdir()
    key = target / "cluster.key"
    cluster_key(key).write()
    os.environ["ZBROKER_KEY"] = str(key)
    with tempfile.TemporaryDirectory() as scratch, node_at(STOPPED_AT, Path(scratch), key=key) as node:
        node.admin.create_topics(["mqtt", "ovens", "trials", "minutes", "rejected"], retention="forever")
        node.admin.set_schema("ovens", OVENS, encoding="protobuf", message="plant.Oven")
        send_ovens(node.servers, [0, 1])
        bakery.archive(node.servers, target)
        send_ovens(node.servers, [2])
        node.admin.add_user("burner", None, publish="kiln/%u/#", subscribe="kiln/+/%c")
        kept = {"password": node.admin.set_password("burner")}
        backup(node.servers, target / "backup")

        node.admin.create_topic("photos", 1, retention="forever", segment_size="1MiB")
        send_photos(node.servers)
        send_photos(node.servers)
        assert offsets_of_the_first_hour(node.servers) == [15, 31]
        cause_findings(node, Path(scratch, "state"))
        node.stop()
        shutil.copytree(node.data, target / "data", ignore=shutil.ignore_patterns("reserve*", "spares"))
    (target / "kept.json").write_text(json.dumps(kept, indent=1))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
