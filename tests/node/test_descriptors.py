"""Descriptors that connections cannot take from the node."""

from __future__ import annotations

import subprocess
import sys

ALL_TAKEN = """
import errno, os, resource
from zbroker.node.limits import descriptors

_, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (60, min(hard, 70)))
taken = []
try:
    while True:
        taken.append(os.dup(1))
except OSError as error:
    assert error.errno == errno.EMFILE
before = resource.getrlimit(resource.RLIMIT_NOFILE)
mine = [descriptors.with_reserve(lambda: os.open("/dev/null", os.O_RDONLY)) for _ in range(5)]
assert mine == list(range(60, 65)), mine
assert resource.getrlimit(resource.RLIMIT_NOFILE) == before
assert descriptors.lowest_free() == 65
try:
    for _ in range(20):
        descriptors.with_reserve(lambda: os.open("/dev/null", os.O_RDONLY))
except OSError as error:
    assert error.errno == errno.EMFILE
else:
    raise AssertionError("the system's limit holds")
assert descriptors.lowest_free() == 60
assert resource.getrlimit(resource.RLIMIT_NOFILE) == before
"""


def test_the_node_gets_a_descriptor_when_all_others_are_taken() -> None:
    done = subprocess.run([sys.executable, "-c", ALL_TAKEN], capture_output=True, text=True, check=False, timeout=60)
    assert done.returncode == 0, done.stderr
