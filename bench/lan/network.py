"""Machines with links of one speed, on a switch, in network namespaces. Never touches the host's own network."""

from __future__ import annotations

import time
from pathlib import Path

from zbroker.testing.lan import NETWORK, Lan

CLIENTS = "clients"
"""The machine of all clients. Its link has no limit, since it stands for many machines."""
QUEUE_MS = 20
QUIET_SHARE = 0.2
QUIET_LOOK_S = 0.5
QUIET_MAX_S = 30


class Network(Lan):
    """The machines `n1`, `n2` and so on, each with a token bucket in both directions, and the clients' machine."""

    def __init__(self, nodes: int, mbit: int) -> None:
        self.nodes = [f"n{number}" for number in range(1, nodes + 1)]
        self.mbit = mbit
        self.bytes_per_s = mbit * 1_000_000 // 8
        super().__init__([*self.nodes, CLIENTS])

    def _build(self) -> None:
        super()._build()
        for machine in self.addresses:
            # Linux's default, whatever the host has chosen: BBR would keep the queues empty.
            self._at(machine, "route", "replace", f"{NETWORK}.0/24", "dev", "lan", "congctl", "cubic")
        burst = max(16_000, self.bytes_per_s // 200)  # enough for a timer that is 5 ms late
        bucket = ("root", "tbf", "rate", f"{self.mbit}mbit", "burst", str(burst), "latency", f"{QUEUE_MS}ms")
        for node in self.nodes:
            self._tc("switch", "qdisc", "add", "dev", node, *bucket)
            self._tc(node, "qdisc", "add", "dev", "lan", *bucket)

    def servers(self, port: int) -> list[str]:
        """Returns the address of a port on each node."""
        return [f"{self.addresses[node]}:{port}" for node in self.nodes]

    def received_bytes(self) -> list[int]:
        """Returns the bytes that the switch has delivered to each node."""
        with self.inside("switch"):
            lines = Path("/proc/thread-self/net/dev").read_text(encoding="ascii").splitlines()[2:]
        ports = {name.strip(): counters.split() for name, counters in (line.split(":") for line in lines)}
        return [int(ports[node][8]) for node in self.nodes]

    def wait_until_quiet(self) -> None:
        """Waits until replicas that lag have caught up, which shows in idle links, or for `QUIET_MAX_S`."""
        deadline = time.monotonic() + QUIET_MAX_S
        while time.monotonic() < deadline:
            before = self.received_bytes()
            time.sleep(QUIET_LOOK_S)
            busiest = max(now - then for now, then in zip(self.received_bytes(), before, strict=True))
            if busiest < QUIET_SHARE * QUIET_LOOK_S * self.bytes_per_s:
                return
