"""The CPU time that a bridge's process takes for each message, with all its threads, beside its target.

    python -m bench bridges [--case TEXT] [--scale FACTOR] [--runs N]

The clock runs from the end of a warm-up to the last message. The node and the program at the other end are not counted.
The status is 1 if a median misses its target. It needs Linux.

The case "recording" has no target. It compares a `sub:` bridge and its node with a SUB socket that writes to a file.
"""

from __future__ import annotations

import argparse
import contextlib
import ctypes
import itertools
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import zmq

from zbroker import Admin, Producer
from zbroker.testing.nodes import free_ports, running_node, wait_for

PATIENCE_S = 120
ONE, THREE, LARGE = [bytes(100)], [b"sensor-7", bytes(100), b"12345678"], [bytes(1_000_000)]


class Case(NamedTuple):
    kind: str
    shape: str
    frames: list[bytes]
    messages: int
    target_us: float

    @property
    def name(self) -> str:
        way = f"{self.kind}: to a topic" if self.kind in ("pull", "sub", "rep") else f"a topic to {self.kind}:"
        return f"{way}, {self.shape}"


CASES = [
    *(Case(kind, "100 B", ONE, 100_000, 12) for kind in ("pull", "sub")),
    *(Case(kind, "three frames", THREE, 60_000, 18) for kind in ("pull", "sub")),
    *(Case(kind, "100 B", ONE, 100_000, 6) for kind in ("push", "pub")),
    *(Case(kind, "three frames", THREE, 60_000, 10) for kind in ("push", "pub")),
    Case("pull", "1 MB", LARGE, 200, 3500),
    Case("push", "1 MB", LARGE, 200, 2500),
    Case("rep", "one sender that waits", ONE, 500, 1000),
    Case("topic", "100 B", ONE, 60_000, 20),
]
LATE_MS_MAX = 10
"""The target for 99 % of the messages of a replay with `--speed 1`."""
LAB_LATE_MS_MAX = 20
"""The same for a camera and slow control, which two bridges of one file replay from several partitions."""
FRAME_BYTES, FRAME_MS, VALUE_MS = 3_000_000, 200, 2
RECORDING, RECORDED_BYTES, RECORDED_FRAMES = "recording", 5_000_000, 400
FILE_RECORDER = """
import os, sys, zmq
socket = zmq.Context().socket(zmq.SUB)
socket.rcvhwm = 8
socket.subscribe(b"")
socket.connect(sys.argv[1])
while True:
    sys.stdout.buffer.write(socket.recv_multipart(copy=False)[-1])
    sys.stdout.buffer.flush()
    if sys.argv[2] == "True":
        os.fsync(1)
"""
PEERS = {"pull": zmq.PUSH, "sub": zmq.XPUB, "rep": zmq.REQ, "push": zmq.PULL, "pub": zmq.SUB, "topic": zmq.PULL}

_numbers = itertools.count()


def cpu_seconds(pid: int) -> float:
    """Exact, unlike the ticks in /proc."""
    clock = ctypes.c_int()
    if ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise RuntimeError("the bridge has ended")
    return time.clock_gettime(clock.value)


@contextlib.contextmanager
def bridged(
    servers: str, admin: Admin, kind: str, *options: str, **settings: Any
) -> Iterator[tuple[str, zmq.Socket[bytes], int]]:
    """A new topic, the program's socket, and the process id of a bridge between them."""
    topic = admin.create_topic(f"bridged{next(_numbers)}", **settings).name
    address = f"tcp://127.0.0.1:{free_ports(1)}"
    ends = [f"topic:{topic}", f"{kind}:{address}"]
    if kind == "topic":
        ends = [ends[0], "topic:{topic}.copy", "--group", topic]
    elif kind in ("pull", "sub", "rep"):
        ends.reverse()
    command = [sys.executable, "-m", "zbroker", "bridge", *ends, "--servers", servers, *options]
    with zmq.Context() as context, context.socket(PEERS[kind]) as socket:
        socket.linger, socket.rcvtimeo, socket.sndtimeo = 0, PATIENCE_S * 1000, PATIENCE_S * 1000
        if kind == "sub":
            socket.set(zmq.XPUB_NODROP, 1)
        if kind == "pub":
            socket.rcvhwm = 0  # or a live bridge may skip it
            socket.subscribe(b"")
        socket.bind(address)
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
            try:
                assert process.stderr is not None
                if "bridge ready" not in (line := process.stderr.readline()):
                    raise RuntimeError(line)
                if kind == "sub":
                    socket.recv()
                yield topic, socket, process.pid
            finally:
                process.kill()
    for name in (topic, *[f"{topic}.copy"] * (kind == "topic")):
        admin.delete_topic(name)


def measure(servers: str, admin: Admin, case: Case, messages: int) -> float:
    """Microseconds of CPU time for each message."""
    frames = case.frames
    options = ["--hwm", "8"] if frames is LARGE else []  # as the docs advise for camera frames
    if case.kind == "pub":
        options += ["--from", "earliest"]  # waits for the subscription, and is live from then on
    with bridged(servers, admin, case.kind, *options) as (topic, socket, pid), Producer(servers) as producer:
        stored_in, total = f"{topic}.copy" if case.kind == "topic" else topic, 0

        def move(count: int) -> None:
            nonlocal total
            total += count
            if case.kind in ("pull", "sub", "rep"):
                for _ in range(count):
                    socket.send_multipart(frames)
                    if case.kind == "rep" and socket.recv() != b"OK":
                        raise RuntimeError("a message was refused")
            else:
                keys, headers = [frames[0]] * count if frames[1:] else None, [("zmq.frame", one) for one in frames[2:]]
                producer.send_many(topic, [frames[bool(keys)]] * count, keys, headers=headers)
            if case.kind not in ("push", "pub"):
                wait_for(lambda: admin.offsets(stored_in)[0] == total, PATIENCE_S)
            elif not all(socket.recv_multipart() == frames for _ in range(count)):
                raise RuntimeError("a message has changed")

        move(max(1, messages // 20))
        before = cpu_seconds(pid)
        move(messages)
        return (cpu_seconds(pid) - before) / messages * 1e6


def lateness(servers: str, admin: Admin, messages: int) -> float:
    """The ms within which 99 % of the messages of a replay arrive, around their time. They are 2 ms apart."""
    with bridged(servers, admin, "push", "--speed", "1") as (topic, socket, _), Producer(servers) as producer:
        for number in range(messages):
            producer.send(topic, ONE[0], timestamp=1_700_000_000_000 + 2 * number)
        arrivals = [socket.recv() and time.monotonic() * 1000 for _ in range(messages)]
    errors = sorted(abs(float(at) - float(arrivals[0]) - 2 * number) for number, at in enumerate(arrivals))
    return errors[int(0.99 * (messages - 1))]


def record_run(servers: str, admin: Admin, seconds: float) -> tuple[str, dict[str, int]]:
    """Stores a run. Returns its name and each feed's number of messages. A value is its ms since the run's start."""
    run = f"run{next(_numbers)}"
    admin.create_topic(f"{run}.camera", max_batch="4MiB")
    for name in ("ovens", "pumps"):
        admin.create_topic(f"{run}.values.{name}", 3)
    frames, values = range(FRAME_MS // 2, int(seconds * 1000), FRAME_MS), range(0, int(seconds * 1000), VALUE_MS)
    pixels = {"zmq.frame": os.urandom(FRAME_BYTES)}
    with Producer(servers) as producer:
        for at in frames:
            producer.send(f"{run}.camera", b"%d" % at, b"camera", timestamp=1_700_000_000_000 + at, headers=pixels)
        for number, at in enumerate(values):
            topic = f"{run}.values.{'pumps' if number % 2 else 'ovens'}"
            producer.send(topic, b"%d" % at, b"sensor", number % 3, 1_700_000_000_000 + at)
    return run, {"camera": len(frames), "values": len(values)}


def lab_lateness(servers: str, admin: Admin, seconds: float) -> float:
    """The ms within which 99 % of a run's messages arrive at two subscribers, after their time on one clock."""
    run, counts = record_run(servers, admin, seconds)
    with tempfile.TemporaryDirectory() as folder, zmq.Context() as context, contextlib.ExitStack() as stack:
        poller, bridges = zmq.Poller(), {}
        for feed in counts:
            socket = stack.enter_context(context.socket(zmq.SUB))
            socket.subscribe(b"")
            poller.register(socket, zmq.POLLIN)
            sink = f"pub:tcp://127.0.0.1:{socket.bind_to_random_port('tcp://127.0.0.1')}"
            bridges[feed] = {"source": f"topic:{run}.{feed}*", "sink": sink, "from": "earliest", "speed": 1}
        (file := Path(folder) / "bridges.yaml").write_text(json.dumps({"servers": servers, "bridges": bridges}))
        command = [sys.executable, "-m", "zbroker", "bridge", "--config", str(file)]
        process = stack.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL))
        stack.callback(process.kill)
        delays: list[float] = []
        while len(delays) < sum(counts.values()):
            if not (ready := poller.poll(PATIENCE_S * 1000)):
                raise RuntimeError(f"only {len(delays)} messages have arrived")
            for socket, _ in ready:
                at = int(socket.recv_multipart(copy=False)[1].bytes)
                delays.append(time.monotonic() * 1000 - at)
    for name in ("camera", "values.ovens", "values.pumps"):
        admin.delete_topic(f"{run}.{name}")
    delays.sort()  # no message is early, so the least delay is the clock's start
    return delays[int(0.99 * (len(delays) - 1))] - delays[0]


def publish_frames(socket: zmq.Socket[bytes], frames: int, wait_until_stored: Callable[[int], object]) -> float:
    """Publishes frames as fast as their recorder takes them. Returns the MB/s from a warm-up until all are stored."""
    message = [b"camera", b"{}", os.urandom(RECORDED_BYTES)]
    socket.send_multipart(message)
    wait_until_stored(1)
    began_at = time.monotonic()
    for _ in range(frames):
        socket.send_multipart(message, copy=False)
    wait_until_stored(1 + frames)
    return frames * RECORDED_BYTES / 1e6 / (time.monotonic() - began_at)


def record_to_topic(servers: str, admin: Admin, frames: int) -> float:
    """Returns the MB/s of a `sub:` bridge, whose node flushes each frame to disk."""
    with bridged(servers, admin, "sub", "--hwm", "8", max_batch="8MiB") as (topic, socket, _):
        return publish_frames(socket, frames, lambda end: wait_for(lambda: admin.offsets(topic)[0] == end, PATIENCE_S))


def record_to_file(frames: int, *, fsync: bool) -> float:
    """Returns the MB/s of a process that writes the frames of a SUB socket to a file."""
    with tempfile.TemporaryDirectory() as folder, zmq.Context() as context, context.socket(zmq.XPUB) as socket:
        socket.linger, socket.rcvtimeo, socket.sndtimeo = 0, PATIENCE_S * 1000, PATIENCE_S * 1000
        socket.set(zmq.XPUB_NODROP, 1)
        address, file = f"tcp://127.0.0.1:{socket.bind_to_random_port('tcp://127.0.0.1')}", Path(folder) / "frames"

        def wait_until_written(count: int) -> None:
            wait_for(lambda: file.stat().st_size == count * RECORDED_BYTES, PATIENCE_S)

        command = [sys.executable, "-c", FILE_RECORDER, address, str(fsync)]
        with file.open("wb") as output, subprocess.Popen(command, stdout=output) as process:
            try:
                socket.recv()
                return publish_frames(socket, frames, wait_until_written)
            finally:
                process.kill()


def report_recording(servers: str, admin: Admin, frames: int, runs: int) -> None:
    """Prints each recorder's median, and the bridge's share of it. The recorders take turns."""
    recorders = {
        "sub: to a topic": lambda: record_to_topic(servers, admin, frames),
        "SUB to a file": lambda: record_to_file(frames, fsync=False),
        "SUB to a file, fsync": lambda: record_to_file(frames, fsync=True),
    }
    rounds = [[record() for record in recorders.values()] for _ in range(runs)]
    medians = [statistics.median(rates) for rates in zip(*rounds, strict=True)]
    for name, median in zip(recorders, medians, strict=True):
        print(
            f"{f'{RECORDING} 5 MB, {name}':42} {median:8.1f} MB/s   bridge/this {medians[0] / median:.2f}", flush=True
        )


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m bench bridges", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--case", default="", help="only cases whose name has this in it")
    parser.add_argument("--scale", type=float, default=1.0, help="a factor for the number of messages")
    parser.add_argument("--runs", type=int, default=3, help="3")
    args = parser.parse_args(argv)
    holds = []

    def report(name: str, unit: str, target: float, run: Callable[..., float], *arguments: object) -> None:
        if args.case in name:
            found = statistics.median(run(node.servers, admin, *arguments) for _ in range(args.runs))
            holds.append(found <= target)
            print(f"{name:42} {found:8.1f} {unit}   target {target:g}{'' if holds[-1] else '   MISSED'}", flush=True)

    with tempfile.TemporaryDirectory() as folder, running_node(Path(folder)) as node, Admin(node.servers) as admin:
        for case in CASES:
            report(case.name, "µs", case.target_us, measure, case, max(1, int(case.messages * args.scale)))
        report("--speed 1, error of 99 % of the messages", "ms", LATE_MS_MAX, lateness, max(2, int(1000 * args.scale)))
        report("--speed 1, a run on two sockets, 99 %", "ms", LAB_LATE_MS_MAX, lab_lateness, max(0.2, 10 * args.scale))
        if args.case in RECORDING:
            report_recording(node.servers, admin, max(1, int(RECORDED_FRAMES * args.scale)), args.runs)
    if not holds and args.case not in RECORDING:
        parser.error(f"no case has {args.case!r} in its name")
    return 0 if all(holds) else 1


if __name__ == "__main__":
    sys.exit(main())
