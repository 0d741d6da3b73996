"""Whoever stops reading what a process says does not stop the process."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from zbroker.node.monitoring.stderr_writer import QUEUE_MAX, StderrWriter
from zbroker.testing.nodes import wait_for

LINE = b"x" * 99 + b"\n"


@pytest.fixture
def pipe() -> Iterator[tuple[int, int]]:
    reading, writing = os.pipe()
    yield reading, writing
    os.close(reading)
    os.close(writing)


@pytest.mark.slow
def test_a_reader_that_stops_costs_lines_and_is_told_how_many(pipe: tuple[int, int]) -> None:
    reading, writing = pipe
    said = StderrWriter(writing)
    for _ in range(2 * QUEUE_MAX):
        said.write(LINE)  # a pipe holds 64 KiB, and nobody reads
    assert not said.drain(0.01)
    read, told = b"", 0
    while read.count(LINE) + told < 2 * QUEUE_MAX:  # the thread may have made room in between
        read += os.read(reading, 1 << 20)
        told = sum(map(int, re.findall(rb"(\d+) lines are missing here", read)))
    lines = read.splitlines(keepends=True)
    assert (lines.count(LINE), told) == (2 * QUEUE_MAX - said.lost_total, said.lost_total)
    assert told > 0
    assert said.drain()


def test_all_that_was_said_is_written_before_the_end(pipe: tuple[int, int]) -> None:
    reading, writing = pipe
    said = StderrWriter(writing)
    for _ in range(100):
        said.write(LINE)
    assert said.drain()
    assert os.read(reading, 1 << 20) == 100 * LINE


def test_a_descriptor_that_does_not_block_loses_nothing(pipe: tuple[int, int]) -> None:
    reading, writing = pipe
    os.set_blocking(writing, False)
    said = StderrWriter(writing)
    for _ in range(2000):
        said.write(LINE)
    read = 0
    while read < 2000 * len(LINE):
        read += len(os.read(reading, 1 << 20))
    assert said.drain()


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="no disk that is always full")
def test_lines_that_a_full_disk_does_not_take_are_told_of_once_it_does(
    pipe: tuple[int, int],
) -> None:
    reading, writing = pipe
    fd = os.open("/dev/full", os.O_WRONLY)
    said = StderrWriter(fd)
    said.write(2 * LINE)
    wait_for(lambda: said._lost)
    os.dup2(writing, fd)
    said.write(LINE)
    assert said.drain()
    assert os.read(reading, 1 << 20).splitlines()[0].startswith(b"zbroker: warning: 2 lines")
    os.close(fd)
