"""The yardstick as a load generator: `bench.peers.pipeline`, which is a broker and its producer at once."""

from __future__ import annotations

from typing import Any

from bench.harness import load
from bench.harness.load import LoadArgs
from bench.peers.pipeline import pipeline


def produce(args: LoadArgs) -> dict[str, Any]:
    """The pipeline counts its own acknowledgements."""
    return load.counted_laps(args, lambda records: records / pipeline(args.size, records, fsync=bool(args.fsync)), 1000)


if __name__ == "__main__":
    load.main({"produce": produce})
