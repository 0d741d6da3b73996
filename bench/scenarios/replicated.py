"""Three replicas: records a second into a topic that three nodes keep, each acknowledged once all in sync have it.

The three nodes, and the producer, share this machine's cores and its disk. Redis's own benchmark does not wait for its
replicas.
"""

from __future__ import annotations

from dataclasses import replace

from bench.harness import Case, Plan
from bench.peers.base import Deployment
from bench.scenarios.produce import case


def cases(plan: Plan) -> list[Case]:
    """100 B and 1 KiB, without fsync."""
    deployment, skipped = Deployment(3, "never"), {"limit": "the pipeline has one node"}
    return [replace(case(deployment, size, quick=True, scenario="replicated"), skipped=skipped) for size in (100, 1024)]
