"""What differs on macOS by its documentation, imitated. `test_flush` has the flushes."""

import os
import resource
import subprocess
import sys
from pathlib import Path

import pytest
from support.patience import PATIENCE

from zbroker.base.system import descriptors as system
from zbroker.base.system import files, node_processes
from zbroker.node.limits import descriptors
from zbroker.testing.nodes import wait_for


@pytest.fixture
def limit(monkeypatch):
    """The soft limit on descriptors, in a list. There is no hard limit, and yet more than 10,240 are refused."""
    soft = [256]

    def setrlimit(_kind, limits):
        if limits[0] > 10_240:
            raise ValueError("current limit exceeds maximum limit")
        soft[0] = limits[0]

    monkeypatch.setattr(resource, "getrlimit", lambda _kind: (soft[0], resource.RLIM_INFINITY))
    monkeypatch.setattr(resource, "setrlimit", setrlimit)
    monkeypatch.setattr(system, "_kernel_limit", lambda: system.UNLIMITED)
    return soft


def test_a_node_takes_the_descriptors_that_it_can_get_and_keeps_its_reserve(limit):
    reports = []
    allowance = descriptors.set_limit(10_000, lambda _event, **facts: reports.append(facts))
    assert limit[0] == allowance.soft == 10_240 - descriptors.RESERVED
    assert reports == [{"limit": 10_240, "clients": 10_000, "possible": allowance.clients}]


def test_a_server_takes_the_descriptors_that_it_can_get(limit):
    assert system.raise_descriptor_limit(40_000) == limit[0] == 10_240


@pytest.mark.usefixtures("limit")
def test_a_limit_that_is_accepted_but_not_kept_is_not_counted_on(monkeypatch):
    monkeypatch.setattr(system, "_kernel_limit", lambda: 4000)
    assert system.set_nearest_limit(9000) == 4000


def test_buffers_are_written_without_pwritev(tmp_path):
    with (tmp_path / "file").open("w+b") as file:
        assert files._write_joined(file.fileno(), [b"ab", memoryview(b"cd")], 1) == 4
        assert file.read() == b"\0abcd"


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_a_process_is_frozen_without_waitid(monkeypatch):
    monkeypatch.delattr(os, "waitid")
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        try:
            node_processes.freeze(process)
            status = Path(f"/proc/{process.pid}/status")
            wait_for(lambda: "T (stopped)" in status.read_text(), PATIENCE, "the process to stand still")
        finally:
            process.kill()
