"""The CPU time of each call that a lone record makes, in the producer, the nodes and the consumer.

    python -m bench.call_times [--nodes 1 3] [--seconds 12] [--json FILE]

Each cluster runs twice. The first run has no probe, and gives the CPU time of each process for a record. The second is
slower, and notes the thread's CPU time whenever a function begins or ends. That gives each function's share of the
time: the median of all records, less what the probe itself takes. A function's time includes the C code that it calls,
apart from a few calls that wait or write. Ticks and heartbeats are spread over all calls.
"""

from __future__ import annotations

import argparse
import gc
import json
import statistics
import sys
import threading
import time
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from itertools import pairwise
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

from bench import interpreter, probed
from bench.results import head
from zbroker import __version__

TRACED_RATE = 50
"""With the probe a record takes ten times as long, and still has to be alone."""
SYSTEM_CALLS = frozenset({"epoll.poll", "lock.acquire", "lock.release", "sleep", "pwrite", "pwritev"})
"""The functions in C that get a line of their own."""
PROBE_FILES = ("probed.py", "load.py", "threading.py", "<frozen runpy>")

Stack = tuple[str, ...]
Event = tuple[int, int, str, Any, int]
"""The thread's CPU time when the probe began, monotonic time, the event, its function, and CPU time again; in ns."""


def probe(kind: str) -> Callable[[], Any]:
    """Notes every call of this process; see `bench.probed`."""
    threads: list[list[Event]] = []
    cpu_ns, monotonic_ns = time.thread_time_ns, time.monotonic_ns

    def trace_this_thread(*_: object) -> None:
        threads.append(events := [])

        def on_event(frame: FrameType, event: str, function: Any) -> None:
            began = cpu_ns()
            what = function.__qualname__ if event[1] == "_" else frame.f_code
            events.append((began, monotonic_ns(), event, what, cpu_ns()))

        sys.setprofile(on_event)

    def trace_from(owner: type, name: str) -> None:
        real = getattr(owner, name)

        def traced(*args: Any, **options: Any) -> Any:
            trace_this_thread()
            return real(*args, **options)

        setattr(owner, name, traced)

    def noted() -> Any:
        sys.setprofile(None)
        overhead = _overhead_ns(trace_this_thread, threads)
        return [list(_intervals(events, overhead)) for events in threads]

    gc.disable()  # it would walk through all events, again and again
    if kind == "node":
        from zbroker.node.reactor import Reactor

        trace_from(Reactor, "run")
    else:
        threading.setprofile(trace_this_thread)
        trace_this_thread()
    return noted


def _overhead_ns(trace_this_thread: Callable[[], None], threads: list[list[Event]]) -> float:
    """The time that the probe adds between two events, outside its own two readings of the clock."""
    trace_this_thread()
    for _ in range(2000):
        id(None)
    sys.setprofile(None)
    events = threads.pop()
    return statistics.median(later[0] - earlier[-1] for earlier, later in pairwise(events))


def _intervals(events: list[Event], overhead_ns: float) -> Iterator[tuple[int, str, float, bool]]:
    """For the time before each event: when it ended, the stack, its CPU time in ns, and whether a call began it."""
    stacks, last, is_call = [""], events[0][-1], False
    for began, at, event, what, ended in events:
        yield at, stacks[-1], max(0.0, began - last - overhead_ns), is_call
        last, is_call = ended, False
        if event.endswith("call"):
            name = _name(what)
            is_call = bool(name)
            stacks.append(f"{stacks[-1]} {name}" if name else stacks[-1])
        elif len(stacks) > 1:
            stacks.pop()


def _name(function: CodeType | str) -> str:
    """The name of a function's line; empty if it counts as a part of its caller."""
    if isinstance(function, str):
        return function if function in SYSTEM_CALLS else ""
    if function.co_filename.endswith(PROBE_FILES) or function.co_name.endswith("comp>"):
        return ""
    return function.co_qualname.replace(".<locals>", "")


def calls_of(threads: list[list[Any]], due: list[int], python_us: float) -> list[dict[str, Any]]:
    """The calls of a typical record as a tree, in the order of their first use, with µs that add up to `python_us`."""
    times: dict[Stack, Counter[int]] = defaultdict(Counter)
    counts: dict[Stack, Counter[int]] = defaultdict(Counter)
    first: dict[Stack, dict[int, int]] = defaultdict(dict)
    records = range(len(due) - 1)
    for intervals in threads:
        for at, names, nanoseconds, is_call in intervals:
            if (record := bisect_right(due, at) - 1) in records:
                stack = tuple(names.split())
                times[stack][record] += nanoseconds
                counts[stack][record] += is_call
                first[stack].setdefault(record, at - due[record])
    typical = {stack: statistics.median(each[record] for record in records) for stack, each in times.items()}
    stacks = {stack for stack in times if 2 * len(first[stack]) > len(records)}
    stacks |= {stack[:depth] for stack in stacks for depth in range(len(stack))}
    begins = {
        parent: min(statistics.median(first[s].values()) for s in stacks if s[: len(parent)] == parent and first[s])
        for parent in stacks
    }
    scale = python_us / sum(typical.get(stack, 0) for stack in stacks)
    return [
        {
            "depth": max(0, len(stack) - 1),
            "function": stack[-1] if stack else "(the benchmark's own loop)",
            "calls": statistics.median_low(counts[stack][record] for record in records),
            "us": round(typical.get(stack, 0) * scale, 1),
        }
        for stack in sorted(stacks, key=lambda s: [(begins[s[: n + 1]], s[n]) for n in range(len(s))])
        if stack or typical.get(stack)
    ]


def measure(nodes: int, seconds: int) -> Iterator[dict[str, Any]]:
    """A row for each process."""
    plain = probed.run("", nodes=nodes, rate=probed.RATES[nodes], seconds=seconds)
    traced = probed.run("bench.call_times:probe", nodes=nodes, rate=TRACED_RATE, seconds=seconds)
    for role, process in plain.processes.items():
        yield {
            "nodes": nodes, "rate": probed.RATES[nodes], "process": role,
            "python_us": round(process.python_us), "libzmq_us": round(process.libzmq_us),
            "calls": calls_of(traced.processes[role].noted, traced.due, process.python_us),
        }  # fmt: skip


def lines(calls: list[dict[str, Any]]) -> Iterator[str]:
    """A line for each function: its time with all that it calls, its own time, and its name under its caller's."""
    yield "  in all    own  function"
    for number, call in enumerate(calls):
        in_all = call["us"]
        for later in calls[number + 1 :]:
            if later["depth"] <= call["depth"]:
                break
            in_all += later["us"]
        repeats = f" ({call['calls']} times)" if call["calls"] > 1 else ""
        yield f"{in_all:8.1f}{call['us']:7.1f}  {'  ' * call['depth']}{call['function']}{repeats}"


def main() -> int:
    """Measures, prints the calls, and keeps them."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, nargs="+", choices=probed.RATES, default=list(probed.RATES))
    probed.add_seconds_option(parser, 12)
    parser.add_argument("--json", type=Path, help="where the times go")
    args = parser.parse_args()
    begins = head(["python", "-m", "bench.call_times", *sys.argv[1:]], {"zbroker": __version__}, runs=1)
    rows = [row for nodes in args.nodes for row in measure(nodes, args.seconds)]
    for row in rows:
        print("\n{process}, nodes: {nodes}: {python_us} µs in Python's threads, {libzmq_us} in libzmq's".format(**row))
        print(*lines(row["calls"]), sep="\n")
    if args.json:
        args.json.write_text(json.dumps({"head": begins, "rows": rows}, indent=1) + "\n", encoding="utf-8")
    return 0


if __name__ == "__main__":
    interpreter.switch()
    sys.exit(main())
