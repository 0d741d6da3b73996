"""Runs Celery's own integration tests with zbroker as the broker: `tox -e celery`.

The first run downloads the source package of the installed Celery, and unpacks its tests into `build/suites`. The
tests mostly wait, so shards run side by side. Each has its own namespace on one node, and its own Redis for results.
The run fails if a test fails that `expected.toml` does not list, or if a listed one passes.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib.metadata
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tarfile
import tempfile
import time
import tomllib
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

from zbroker.testing.nodes import ClusterProcesses, free_ports, wait_for

HERE = Path(__file__).absolute().parent
CACHE = Path(os.environ.get("ZBROKER_SUITES", HERE.parents[1] / "build" / "suites")).absolute()
FOLDER = "t/integration/"
PYTEST = (
    sys.executable, "-m", "pytest", "-p", "celery.contrib.pytest", "-p", "pytest_timeout", "-p", "no:cacheprovider",
    f"--ignore={FOLDER}test_backend.py",  # it tests Azure's storage, and cannot be imported without that library
)  # fmt: skip
ROUND_TIMEOUT_S = 900
ROUNDS = 5
"""Celery's CI repeats most tests five times, in the same worker. Here a repetition gets a new worker and new queues."""
GOOD = {"passed", "passed when repeated", "skipped", "failed as listed"}


def download() -> Path:
    """Returns the folder with Celery's tests. It lacks Celery itself, so that they test the installed package."""
    version = importlib.metadata.version("celery")
    name = f"celery-{version}"
    if not (CACHE / name).exists():
        CACHE.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=CACHE) as folder:
            options = "-q", "--no-deps", "--no-binary=celery", f"--dest={folder}"
            subprocess.run([sys.executable, "-m", "pip", "download", *options, f"celery=={version}"], check=True)
            with tarfile.open(Path(folder, f"{name}.tar.gz")) as package:
                for member in package:
                    wanted = member.name.startswith((f"{name}/t/", f"{name}/pyproject.toml"))
                    if wanted and ".." not in member.name and member.isfile() and (file := package.extractfile(member)):
                        path = Path(folder, member.name)
                        path.parent.mkdir(parents=True, exist_ok=True)
                        path.write_bytes(file.read())
            Path(folder, name).rename(CACHE / name)
    return CACHE / name


def environment(**variables: str) -> dict[str, str]:
    """Returns the variables of a pytest. Celery's own are dropped, since they could name somebody's real broker."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("CELERY_")}
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"  # tests start the command `celery`
    return inherited | {"PATH": path, "PYTHONPATH": str(HERE), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"} | variables


def collect(source: Path) -> list[str]:
    """Returns the ids of all tests, without their folder."""
    command = *PYTEST, "-q", "--collect-only", FOLDER
    done = subprocess.run(command, cwd=source, env=environment(), text=True, capture_output=True)
    if done.returncode:
        raise SystemExit(f"Celery's tests cannot be collected:\n{done.stdout[-3000:]}{done.stderr[-3000:]}")
    return [line.removeprefix(FOLDER) for line in done.stdout.splitlines() if line.startswith(FOLDER) and "::" in line]


@contextlib.contextmanager
def process(command: Sequence[str], folder: Path, log: Path, **variables: str) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a command, and in the end kills it with the workers that it has left behind."""
    with log.open("wb") as out:
        started = subprocess.Popen(
            command, cwd=folder, env=environment(**variables), stdout=out, stderr=out, start_new_session=True
        )
    try:
        yield started
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(started.pid, signal.SIGKILL)
        started.wait()


@contextlib.contextmanager
def redis(log: Path) -> Iterator[int]:
    """Runs a Redis that stores nothing, and gives its port."""
    port = free_ports(1)
    with process(["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""], log.parent, log):

        def listens() -> bool:
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) == 0

        wait_for(listens, 60)
        yield port


@contextlib.contextmanager
def brokers(kind: str, logs: Path) -> Iterator[Callable[[str, int], str]]:
    """Gives a function that returns a broker's URL for a shard's name and the port of its Redis."""
    if kind == "redis":
        yield lambda _, port: f"redis://127.0.0.1:{port}"
        return
    with tempfile.TemporaryDirectory() as folder, ClusterProcesses(Path(folder), 1, key="") as cluster:
        (node,) = cluster.nodes.values()
        yield lambda name, _: f"zbroker://{node.servers}/{name}"
        (logs / "node.log").write_text(said := node.said())
        if "Traceback" in said:
            raise SystemExit(f"the node has failed; see {logs / 'node.log'}")


def run_shards(
    shards: Mapping[str, Sequence[str]], source: Path, logs: Path, broker_url: Callable[[str, int], str]
) -> dict[str, str]:
    """Runs the shards side by side, and returns the outcome of each test that has ended."""
    with contextlib.ExitStack() as stack:
        running = []
        for name, tests in shards.items():
            (logs / f"{name}.json").write_text(json.dumps([FOLDER + test for test in tests]))
            port = stack.enter_context(redis(logs / f"{name}-redis.log"))
            url = broker_url(name, port)
            command = [*PYTEST, "-v", "-p", "shard", f"--shard={logs / name}.json"]
            if url.startswith("zbroker"):
                command += ["-p", "zbroker.celery"]  # the import that an app has at its top
            variables = {
                "TEST_BROKER": url, "TEST_BACKEND": f"redis://127.0.0.1:{port}",
                "REDIS_HOST": "127.0.0.1", "REDIS_PORT": str(port),
                "WORKER_LOGLEVEL": "INFO",  # some tests read the worker's log
            }  # fmt: skip
            running.append(stack.enter_context(process([*command, FOLDER], source, logs / f"{name}.log", **variables)))
        deadline = time.monotonic() + ROUND_TIMEOUT_S
        for pytest in running:
            with contextlib.suppress(subprocess.TimeoutExpired):
                pytest.wait(max(0, deadline - time.monotonic()))
    return {test: outcome for name in shards for test, outcome in read_outcomes(logs / f"{name}.jsonl").items()}


def read_outcomes(path: Path) -> dict[str, str]:
    """Returns what `shard.py` has noted of the tests that have ended. One fails with any subtest, or its teardown."""
    outcomes: dict[str, str] = {}
    ended: dict[str, str] = {}
    for line in path.read_text().splitlines() if path.exists() else ():
        test, outcome, _seconds = json.loads(line)
        if outcome == "ended":
            ended[test.removeprefix(FOLDER)] = outcomes[test]
        elif outcomes.get(test) != "failed":
            outcomes[test] = outcome
    return ended


def judge(outcome: str, *, listed: bool, repeated: bool) -> str:
    """Returns what a test's outcome means for the run."""
    if outcome == "did not end":
        return outcome
    if listed:
        return "failed as listed" if outcome == "failed" else "listed in vain"
    return "passed when repeated" if repeated and outcome == "passed" else outcome


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("words", nargs="*", help="only the tests whose ids contain one of these, such as test_inspect")
    parser.add_argument("--broker", choices=["zbroker", "redis"], default="zbroker", help="redis is for comparison")
    parser.add_argument("--jobs", type=int, default=10, help="shards at a time")
    args = parser.parse_intermixed_args()
    if shutil.which("redis-server") is None:
        raise SystemExit("this suite needs redis-server, which is not installed")
    lists = tomllib.loads((HERE / "expected.toml").read_text())
    expected, source = lists[args.broker], download()
    known = collect(source)
    if unknown := sorted({*lists["left-out"], *expected} - {*known}):
        raise SystemExit(f"expected.toml lists tests that Celery does not have: {', '.join(unknown)}")
    chosen = [test for test in known if not args.words or any(word in test for word in args.words)]
    tests = [test for test in chosen if test not in lists["left-out"]]
    logs = CACHE / "logs" / f"celery-{args.broker}"
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir(parents=True)

    verdicts: dict[str, str] = {}
    with brokers(args.broker, logs) as broker_url:
        for turn in range(1, ROUNDS + 1):
            shards = {f"round{turn}-shard{n}": tests[n :: args.jobs] for n in range(min(args.jobs, len(tests)))}
            outcomes = run_shards(shards, source, logs, broker_url)
            for test in tests:
                verdicts[test] = judge(outcomes.get(test, "did not end"), listed=test in expected, repeated=turn > 1)
                if verdicts[test] not in ("passed", "skipped"):
                    reason = f" ({expected[test]})" if test in expected else ""
                    print(f"round {turn}: {test}: {verdicts[test]}{reason}", flush=True)
            tests = [test for test in tests if verdicts[test] in ("failed", "did not end")]
    (logs / "verdicts.json").write_text(json.dumps(verdicts, indent=1))
    counts = Counter(verdicts.values())
    print(f"{', '.join(f'{count} {what}' for what, count in counts.items())}; the logs are in {logs}")
    return 1 if set(counts) - GOOD or set(counts) <= {"skipped"} else 0


if __name__ == "__main__":
    sys.exit(main())
