"""The worker that speaks the protocol itself."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from zbroker import Admin, Producer

EXAMPLE = Path(__file__).parents[2] / "examples" / "bare_worker.py"


def test_it_acknowledges_numbers_and_rejects_the_rest(node):
    with Admin(node.servers) as admin, Producer(node.servers) as producer:
        admin.create_topic("prices", fsync="never")
        producer.send_many("prices", [*map(str, range(25)), "ten", None]).result()
        command = [sys.executable, EXAMPLE, node.servers, "prices", "q"]
        printed = subprocess.run(command, stdout=subprocess.PIPE, timeout=60, check=True).stdout.split()
        assert list(map(float, printed)) == list(range(25))
        assert [(job.offset, job.error) for job in admin.jobs("q")] == [(25, "not a number"), (26, "not a number")]
        queue = admin.describe_queue("q")
        assert (queue.workers, queue.waiting, queue.leased, queue.delayed) == (0, 0, 0, 0)
        command[3] = "missing"
        refused = subprocess.run(command, capture_output=True, text=True, timeout=60)
        assert (refused.returncode, refused.stderr.split()[-1]) == (1, "(unknown_topic)")
