"""Random crash points: thousands of short lives of a log, none of which may lose what counted as kept.

A failure names its seed; `ZBROKER_SEED=<seed> pytest tests/core/log/test_crashes.py` replays it alone.
"""

from __future__ import annotations

import os

import pytest
from core.log.histories import History
from support.seeds import seeds

CHOSEN = os.environ.get("ZBROKER_SEED")
ROUNDS = int(os.environ.get("ZBROKER_ROUNDS", "1"))
CHUNKS, SEEDS, STEPS = 20, 75, 60


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(1 if CHOSEN else CHUNKS))
def test_no_history_loses_what_was_flushed(seed: int) -> None:
    size = SEEDS * ROUNDS
    for history in [int(CHOSEN)] if CHOSEN else range(seed * size, (seed + 1) * size):
        try:
            History(history).run(STEPS)
        except BaseException as error:
            replay = f"ZBROKER_SEED={history} python -m pytest -x tests/core/log/test_crashes.py"
            error.add_note(f"replay: {replay}")
            raise
