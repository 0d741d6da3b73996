"""A journal, a group's mark, the plain port, alarms, an archive with a gap, and a deployment, of the fifth release.

`mill.py FOLDER` leaves there: `data`, the folder of a node that was killed with records in its journal; `backup`;
`archive`; `plant`, a deployed folder, with `contents`, the files as its machines keep them; and `kept.json`, with what
clients and machines keep.
"""

import json
import shutil
import sys
import tempfile
from http.server import HTTPServer
from pathlib import Path

import msgspec
import zmq

from zbroker import Admin, Consumer, Producer
from zbroker.backup import backup
from zbroker.core.log.journal import frames
from zbroker.node.config.cluster_folders import parse_node, write_folders
from zbroker.node.disk.files import RealFiles
from zbroker.operations.deploy import model, survey
from zbroker.operations.deploy.folder import Folder
from zbroker.operations.deploy.package import Package
from zbroker.shared.security.keys import KeyPair, cluster_key
from zbroker.testing.nodes import running_node, wait_for

sys.path.append(str(Path(__file__).parents[2]))  # a release runs this program without `tests` on its path
from released.programs import bakery

PATIENCE = bakery.PATIENCE
ALARMS = ("--topic", "alarms", "--group", "notify")
SERVICE = "services:\n  sifter: {command: python3 sifter.py, key: cluster.key, nodes: all}\n"


def ask_plain(address, *words):
    with zmq.Context() as context, context.socket(zmq.REQ) as socket:
        socket.connect(f"tcp://{address}")
        while True:
            socket.send_multipart([word.encode() for word in words])
            status, *rest = (frame.decode() for frame in socket.recv_multipart())
            if status == "warning":
                return rest[:1]
            if status != "again":
                assert status == "ok", rest
                return rest


def use_plain_port(address):
    """Writes three records, and reads the first. Returns the last two tickets, and the cursors behind that record."""
    tickets = ask_plain(address, "ticket", "orders")
    for value in "abc":
        tickets.append(ask_plain(address, "produce", tickets[-1], "k", value)[0])
    cursors = []
    for options in ((), ("group=dispatch",)):
        cursor, *records = ask_plain(address, "consume", "orders", "from=earliest", "max=1", *options)
        while not records:
            cursor, *records = ask_plain(address, "fetch", cursor)
        cursors.append(cursor)
    return {"tickets": tickets[-2:], "cursor": cursors[0], "member": cursors[1]}


def leave_a_mark(servers, admin, producer):
    """Lets a group begin at the end of one partition. A second partition is added later, and gets a record."""
    producer.send("flour", "before").result()
    with Consumer(servers, "flour", group="scales", start="latest", until_end=True) as consumer:
        assert list(consumer) == []
    admin.alter_topic("flour", partitions=2)
    with Producer(servers) as fresh:
        fresh.send("flour", "added", partition=1).result()


def send_an_alarm(servers, admin, producer):
    """Has `zbroker notify` skip an old alarm and send a second alarm. A third alarm comes after it has stopped."""
    producer.send("alarms", "old").result()
    with HTTPServer(("127.0.0.1", 0), bakery.Accepting) as server:
        server.timeout = PATIENCE
        with bakery.notifying(servers, f"json://127.0.0.1:{server.server_port}/mill", *ALARMS):

            def commits():
                groups = [admin.describe_group(one.name) for one in admin.groups() if "notify" in one.name]
                return {offset.offset for group in groups for offset in group.offsets}

            wait_for(lambda: 1 in commits(), PATIENCE, "the start")
            producer.send("alarms", "sent").result()
            server.handle_request()
            wait_for(lambda: commits() == {2}, PATIENCE, "the commit")
    producer.send("alarms", "unsent").result()


def archive_behind_a_gap(servers, admin, producer, target):
    """Archives four of six records. The first two were deleted before."""
    for number in range(6):
        producer.send("grain", json.dumps({"n": number}), timestamp=bakery.BEGIN + number * 86_400_000).result()
    admin.delete_records("grain", 0, 2)
    bakery.bridge(servers, "topic:grain", f"parquet:{target}/archive", "--group", "history", "--until-end")


def fill_the_journal(node, producer):
    """Writes to all partitions of a topic until the journal has some of the records. Returns how many were sent."""
    sent = 0
    while not frames.read(RealFiles(node.data, descriptors=0)).runs:
        for partition in range(20):
            producer.send("sacks", b"x", partition=partition)
        producer.flush()
        sent += 20
    return sent


def deploy(target):
    """Plans two deployments of a folder, which differ in a program. Returns what each machine remembers of them."""
    plant = target / "plant"
    contents = model.Contents()
    package = Package("zbroker.whl", {}, "0.7.2", "code", is_offline=False)
    write_folders(plant, "mill", [parse_node("a=10.0.0.1"), parse_node("b=10.0.0.2")], cluster_key(plant, KeyPair()))
    with (plant / "shared/cluster.yaml").open("a") as file:
        file.write(SERVICE)
    found = {name: survey.Installation(machine=name) for name in "ab"}
    for serial in (1, 2):
        (plant / "shared/sifter.py").write_text(f"MESH = {serial}\n")
        folder = Folder(plant, contents)
        folder.update_copies()
        for name, release in survey.folder_releases(folder, package, found, contents).items():
            written = {path: (file.digest,) for path, file in release.files.items()}
            record = model.Record(release, found[name].record.current, serial, written=written)
            found[name] = survey.Installation(record, dict(release.files), release.unit, "", True, name)
    (target / "contents").mkdir()
    for digest, content in contents.items():
        (target / "contents" / digest).write_bytes(content)
    return {name: msgspec.to_builtins(installation.record) for name, installation in found.items()}


def main(target):
    target.mkdir()
    with tempfile.TemporaryDirectory() as scratch, running_node(Path(scratch), key="", plain=True) as node:
        servers = node.servers
        with Admin(servers) as admin, Producer(servers) as producer:
            admin.create_topics(["orders", "flour", "alarms", "grain"], retention="forever")
            admin.create_topic("sacks", 20, retention="forever")
            kept = use_plain_port(node.plain)
            leave_a_mark(servers, admin, producer)
            send_an_alarm(servers, admin, producer)
            archive_behind_a_gap(servers, admin, producer, target)
            backup(servers, target / "backup")
            kept["sacks"] = fill_the_journal(node, producer)
            node.kill()
        assert frames.read(RealFiles(node.data, descriptors=0)).runs
        shutil.copytree(node.data, target / "data", ignore=shutil.ignore_patterns("reserve*"))
    kept["records"] = deploy(target)
    (target / "kept.json").write_text(json.dumps(kept, indent=1))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
