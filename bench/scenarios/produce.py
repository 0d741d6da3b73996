"""Produce: records a second from the first `send` until the last acknowledgement, `acks=all`.

Values are readable text; a producer sends records of one size as quickly as it is taken. `fsync never`: an answer
means that the record is in the operating system's cache; `always`: that it went through fsync. What was sent is
read back and compared.
"""

from __future__ import annotations

from functools import partial

from bench.harness.session import Case, Environment, Figures, Plan
from bench.harness.steps import RATE, produce, try_producer, verify
from bench.peers.base import Client, Deployment

SIZES = {10: "10 B", 100: "100 B", 1024: "1 KiB", 65536: "64 KiB"}


def case(
    deployment: Deployment,
    size: int,
    producers: int = 1,
    partitions: int = 1,
    compression: str = "none",
    quick: bool = False,
    scenario: str = "produce",
) -> Case:
    """One case, called by what it differs in."""  # fmt: skip
    name, action = SIZES[size], "produce"
    if producers > 1:
        name, action = f"{name}, {producers} producers", "produce_producers"
    if partitions > 1:
        name, action = f"{name}, {partitions} partitions", "produce_partitions"
    if compression != "none":
        name, action = f"{name}, {compression}", "produce_compressed"
    name = f"{name}, fsync {deployment.fsync}"
    told = {"size": size, "count": producers, "compression": compression, "fsync": int(deployment.fsync == "always")}

    def measure(environment: Environment, client: Client) -> Figures:
        with environment.topic(partitions=partitions) as topic:
            sent = produce(environment, client, topic, lanes=partitions, **told)
            verify(environment, topic, sent, size=size, lanes=partitions)
        return {RATE: sent.rate, "warm-up laps": len(sent.laps), "best lap records/s": max(sent.laps)}

    trial = partial(try_producer, partitions=partitions, **told)
    return Case(scenario, name, deployment, action, measure, quick, trial=trial)


def cases(plan: Plan) -> list[Case]:
    """Sizes, producers, partitions, compression, fsync."""
    never, always = Deployment(1, "never"), Deployment(1, "always")
    found = [case(never, size, quick=size in (100, 1024)) for size in SIZES]
    found += [case(never, 100, producers=4), case(never, 1024, producers=4)]
    found += [case(never, 100, partitions=16), case(never, 100, producers=4, partitions=16)]
    found += [case(never, size, compression=c) for size in (100, 1024) for c in ("lz4", "zstd")]
    found += [case(always, size, quick=size in (100, 1024)) for size in SIZES]
    found += [case(always, 1024, producers=4)]
    return found
