"""Three replicas: records a second into a topic that three nodes keep, each acknowledged once all in sync have it.

The three nodes, and the producer, share this machine's cores and its disk. Redis's own benchmark does not wait for its
replicas.
"""

from __future__ import annotations

from dataclasses import replace

from bench.harness.session import Case, Plan
from bench.peers.base import Deployment
from bench.scenarios.produce import case


def cases(plan: Plan) -> list[Case]:
    """100 B and 1 KiB, without fsync and with it."""
    skipped = {"limit": "the pipeline has one node"}
    return [
        replace(case(Deployment(3, fsync), size, quick=fsync == "never", scenario="replicated"), skipped=skipped)
        for fsync in ("never", "always")
        for size in (100, 1024)
    ]
