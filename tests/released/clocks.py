"""Runs a node at a chosen date, so that frozen state has the same age whenever a test runs."""

import os
import time
from contextlib import closing, contextmanager
from pathlib import Path
from unittest.mock import patch

from support.patience import PATIENCE

from zbroker.testing.nodes import NodeProcess

MACHINE = Path(__file__).parents[1] / "plant/programs/machine"


def clock_at(time_ms):
    """Returns a context in which new processes start with a clock that shows this time."""
    paths = [str(MACHINE), *filter(None, [os.environ.get("PYTHONPATH")])]
    behind_s = int(time.time()) - time_ms // 1000
    return patch.dict(os.environ, PYTHONPATH=os.pathsep.join(paths), PLANT_CLOCK_BEHIND=str(behind_s))


@contextmanager
def node_at(time_ms, folder, **options):
    """Runs a node whose clock shows this time at its start."""
    with closing(NodeProcess(folder, **options)) as node:
        with clock_at(time_ms):
            node.start(PATIENCE)
        yield node
