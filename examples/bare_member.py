"""A member of a consumer group that does not use the zbroker package: only a REQ socket and MessagePack.

    python bare_member.py HOST:PORT TOPIC GROUP

The program asks the node for the group's coordinator, and joins the group there. It prints the records of its
partitions from the committed offsets on, commits the new offsets, and leaves the group. Needs pyzmq and msgpack. See
the section "Groups" in docs/reference/protocol.md.
"""

import os
import re
import sys
import time
import uuid
from pathlib import Path

import msgpack
import zmq

_, address, topic, group = sys.argv
context = zmq.Context()


class Refused(Exception):
    """An error from the node."""

    def __init__(self, reply):
        super().__init__(f"{reply['message']} ({reply['code']})")
        self.code, self.hint = reply["code"], reply["hint"]


def ask(socket, op, **fields):
    """Sends a request and returns the reply: its head as a dict, and a list of the other frames."""
    socket.send_multipart([msgpack.packb({"op": op, **fields})])
    head, *rest = socket.recv_multipart()
    reply = msgpack.unpackb(head)
    if reply["op"] == "error":
        raise Refused(reply)
    return reply, rest


def patiently(socket, op, **fields):
    """Like `ask`, but repeats the request as long as the node's error has the hint `retry`."""
    while True:
        try:
            return ask(socket, op, **fields)
        except Refused as error:
            if error.hint != "retry":
                raise
            time.sleep(0.1)


def connect(to):
    socket = context.socket(zmq.REQ)
    socket.ipv6 = to.startswith("[")
    if file := os.environ.get("ZBROKER_KEY"):
        key = dict(re.findall(rb'(?m)^(\w+): \[?"(.*?)"', Path(file).read_bytes()))  # each line's first string
        socket.curve_serverkey = key[b"cluster"]
        socket.curve_publickey, socket.curve_secretkey = key[b"public"], key[b"secret"]
    socket.connect(f"tcp://{to}")
    return socket


def place_of(node):
    host = f"[{node['host']}]" if ":" in node["host"] else node["host"]
    return f"{host}:{node['port']}"


found, _ = patiently(connect(address), "find_coordinator", group=group)
coordinator = connect(place_of(found))
about, _ = patiently(connect(address), "metadata", topics=[topic])
nodes = {node["name"]: place_of(node) for node in about["nodes"]}
leaders = {each["partition"]: each["leader"] for each in about["topics"][0]["partitions"]}

me = uuid.uuid4().hex
reply, _ = patiently(
    coordinator, "group_heartbeat", group=group, member_id=me, member_epoch=0, subscribed_topics=[topic], owned=[]
)
epoch, share = reply["member_epoch"], reply.get("assignment", [])
# The next heartbeat confirms the partitions that the member was assigned. A long-running member would send a heartbeat
# every `heartbeat_interval`. It would also stop reading partitions that are no longer assigned to it, and confirm that.
patiently(coordinator, "group_heartbeat", group=group, member_id=me, member_epoch=epoch, owned=share)

positions, _ = patiently(coordinator, "fetch_offsets", group=group, partitions=share)
for place in positions.get("offsets", []):
    leader = connect(nodes[leaders[place.get("partition", 0)]])
    position, number = max(0, place.get("offset", -1)), place.get("partition", 0)
    while True:
        reply, [chunk] = patiently(
            leader,
            "fetch",
            topic=topic,
            topic_id=place["topic_id"],
            partition=number,
            offset=position,
        )
        while chunk:
            attributes, length = (
                int.from_bytes(chunk[6:8], "little"),
                int.from_bytes(chunk[12:16], "little"),
            )
            offset = int.from_bytes(chunk[60:68], "little")
            if not attributes & 0x10:  # a control batch has no records
                if attributes & 0xFF:
                    patiently(coordinator, "group_heartbeat", group=group, member_id=me, member_epoch=-1)
                    sys.exit(f"{topic}/{number}: offset {offset} is compressed; read it through the plain port")
                for at, record in enumerate(msgpack.unpackb(chunk[100 : 100 + length]), offset):
                    if record is not None and at >= position:
                        print((record[2] or b"").decode(errors="backslashreplace"), flush=True)
            chunk = chunk[100 + length :]
        position = reply.get("next_offset", 0)
        if position >= reply.get("high_watermark", 0):
            break
    done = {
        "topic_id": place["topic_id"],
        "partition": number,
        "offset": position,
        "leader_epoch": reply.get("last_fetched_epoch", -1),
    }
    reply, _ = patiently(coordinator, "commit_offsets", group=group, member_id=me, member_epoch=epoch, offsets=[done])
    for refused in reply.get("refused", []):
        sys.exit(f"partition {number}: {refused['error']}")

patiently(coordinator, "group_heartbeat", group=group, member_id=me, member_epoch=-1)
