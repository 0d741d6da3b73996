"""Gives a process of the plant the machine that the test describes in its environment.

PLANT_CLOCK_BEHIND  seconds by which the wall clock is behind
PLANT_ROUTES        JSON: for each ZeroMQ endpoint behind a slow link, the endpoint of that link
PLANT_DAYS          for a node: a file with the number of days for which the cluster has been running
PLANT_READ_ERRORS   for a node: a file that makes all reads of partitions fail while it exists
PLANT_SLOW_FLUSHES  for a node: a file that makes each flush take 1.2 s while it exists
"""

import errno
import json
import os
import sys
import time
from pathlib import Path


def set_clock_back(seconds):
    true_time_ns = time.time_ns
    time.time_ns = lambda: true_time_ns() - seconds * 10**9
    time.time = lambda: time.time_ns() / 10**9


def reroute(routes):
    import zmq

    connect = zmq.Socket.connect
    zmq.Socket.connect = lambda socket, endpoint: connect(socket, routes.get(endpoint, endpoint))


def let_days_pass(file):
    from zbroker.core.metadata.cluster_clock import ClusterClock

    advance = ClusterClock.advance

    def skip_and_advance(clock, now):
        clock.offset += max(0, int(file.read_text()) * 86_400_000 - clock.stamp_at(now))
        advance(clock, now)

    ClusterClock.advance = skip_and_advance


def fail_reads_while(file):
    read = os.pread

    def read_or_fail(descriptor, length, position):
        if file.exists() and "/topics/" in os.readlink(f"/proc/self/fd/{descriptor}"):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return read(descriptor, length, position)

    os.pread = read_or_fail


def slow_flushes_while(file):
    def slowed(flush):
        def flush_slowly(descriptor):
            if file.exists():
                time.sleep(1.2)
            flush(descriptor)

        return flush_slowly

    os.fsync = slowed(os.fsync)
    os.fdatasync = slowed(os.fdatasync)


if "PLANT_SLOW_FLUSHES" in os.environ and sys.orig_argv[1:4] == ["-m", "zbroker", "run"]:
    slow_flushes_while(Path(os.environ["PLANT_SLOW_FLUSHES"]))
if "PLANT_READ_ERRORS" in os.environ:
    fail_reads_while(Path(os.environ["PLANT_READ_ERRORS"]))
if "PLANT_CLOCK_BEHIND" in os.environ:
    set_clock_back(int(os.environ["PLANT_CLOCK_BEHIND"]))
if "PLANT_ROUTES" in os.environ:
    reroute(json.loads(os.environ["PLANT_ROUTES"]))
if "PLANT_DAYS" in os.environ:
    let_days_pass(Path(os.environ["PLANT_DAYS"]))
