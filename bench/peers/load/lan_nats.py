"""nats-py for `python -m bench lan`: `publish_async`, with its default settings.

Each partition is a stream. As with the other systems, leaders are spread evenly and get their records directly.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import threading
import time
from collections.abc import Callable, Coroutine
from typing import Any

import nats

from bench.harness.load import LoadArgs
from bench.lan.writer import REPLICAS, Send, serve

SETUP_MAX_S = 90
_loop = asyncio.new_event_loop()


def _run(call: Coroutine[Any, Any, Any]) -> Any:
    return asyncio.run_coroutine_threadsafe(call, _loop).result()


def open_sender(args: LoadArgs) -> Send:
    """Returns the function that sends to the topic's streams."""
    admin = Administrator(args)
    servers = {f"n{number}": address for number, address in enumerate(args.servers.split(","), 1)}
    leaders = [admin.leader_of(f"{args.topic}_{number}") for number in range(args.partitions)]
    contexts = {node: _run(nats.connect(f"nats://{servers[node]}")).jetstream() for node in sorted(set(leaders))}

    async def publish(partition: int, value: bytes, on_outcome: Callable[[bool], None]) -> None:
        try:
            answer = await contexts[leaders[partition]].publish_async(f"{args.topic}_{partition}", value)
        except nats.errors.Error:
            on_outcome(False)
        else:
            answer.add_done_callback(lambda done: on_outcome(not done.cancelled() and done.exception() is None))

    async def publish_all() -> None:
        while True:
            await publish(*await waiting.get())

    def send(partition: int, value: bytes, on_outcome: Callable[[bool], None]) -> None:
        if publishing.done():
            publishing.result()
        _loop.call_soon_threadsafe(waiting.put_nowait, (partition, value, on_outcome))

    # Waiting for the loop's thread after each record would limit the rate.
    waiting: asyncio.Queue[tuple[int, bytes, Callable[[bool], None]]] = asyncio.Queue()
    publishing = asyncio.run_coroutine_threadsafe(publish_all(), _loop)
    return send


class Administrator:
    """The requests of `bench.lan.clusters`."""

    def __init__(self, args: LoadArgs) -> None:
        self._link = _run(nats.connect(f"nats://{args.servers.split(',')[0]}"))
        self._nodes = len(args.servers.split(","))
        self._partitions: dict[str, int] = {}

    def _ask(self, subject: str, request: dict[str, Any]) -> Any:
        """Returns JetStream's answer. It refuses requests, or ignores them, while it elects a leader."""
        deadline = time.monotonic() + SETUP_MAX_S
        answer = {"error": "no answer"}
        while time.monotonic() < deadline:
            with contextlib.suppress(nats.errors.Error):
                reply = _run(self._link.request(f"$JS.API.STREAM.{subject}", json.dumps(request).encode(), 5))
                answer = json.loads(reply.data)
            if "error" not in answer:
                return answer
            time.sleep(0.2)
        raise RuntimeError(f"{subject}: {answer['error']}")

    def _place(self, action: str, stream: str, replica_set: int) -> None:
        config = {"name": stream, "num_replicas": REPLICAS, "placement": {"tags": [f"set{replica_set}"]}}
        self._ask(f"{action}.{stream}", config)

    def count_nodes(self) -> int:
        """Returns how many servers the cluster has announced."""
        return len(self._link.servers)

    def leader_of(self, stream: str) -> str:
        """Returns a stream's leader, once it has one."""
        while not (leader := self._ask(f"INFO.{stream}", {})["cluster"].get("leader")):
            time.sleep(0.1)
        return str(leader)

    def create(self, topic: str, partitions: int, is_pinned: bool) -> None:
        """Creates a topic's streams."""
        self._partitions[topic] = partitions
        for number in range(partitions):
            stream = f"{topic}_{number}"
            index = number % (REPLICAS if is_pinned else self._nodes)
            self._place("CREATE", stream, 0 if is_pinned else index)
            while self.leader_of(stream) != f"n{index + 1}":
                self._ask(f"LEADER.STEPDOWN.{stream}", {"placement": {"preferred": f"n{index + 1}"}})
                time.sleep(0.2)  # a question during the election gets no answer

    def move(self, topic: str, partitions: int, replica_set: int) -> None:
        """Starts to move a topic's streams."""
        for number in range(partitions):
            self._place("UPDATE", f"{topic}_{number}", replica_set)

    def describe(self, topics: list[str]) -> dict[str, tuple[list[str], list[str]]]:
        """Returns the replicas and the current replicas of each stream."""
        found = {}
        for stream in [f"{topic}_{number}" for topic in topics for number in range(self._partitions[topic])]:
            group = self._ask(f"INFO.{stream}", {})["cluster"]
            peers = [{"name": group["leader"], "current": True}, *group["replicas"]]
            found[stream] = ([peer["name"] for peer in peers], [peer["name"] for peer in peers if peer["current"]])
        return found


if __name__ == "__main__":
    threading.Thread(target=_loop.run_forever, daemon=True).start()
    serve(open_sender, Administrator)
