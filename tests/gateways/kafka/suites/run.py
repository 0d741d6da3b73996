"""Runs the test suite of one of Kafka's clients against a node: `tox -e franz-go`, `tox -e librdkafka`.

The first run downloads and builds the suite. franz-go needs Go; librdkafka needs cargo, whose crate has the source,
make, compilers for C and C++, and Maven for Kafka's tools; without RapidJSON it skips test 0098. The run fails if a
test fails that `expected.toml` does not list, or if a listed one passes.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

from zbroker.testing.nodes import ClusterProcesses, wait_for

HERE = Path(__file__).parent
CACHE = Path(os.environ.get("ZBROKER_SUITES", HERE.parents[3] / "build" / "suites")).absolute()
JAVA = HERE.parents[3] / "examples" / "kafka" / "java"
FRANZ_GO = "github.com/twmb/franz-go/pkg/kgo", "v1.22.4"
RDKAFKA_SYS = "4.11.1"
"""The crate with librdkafka 2.16.0."""
TEST_TIMEOUT = 900
NODES = {"0098": 3, "0103": 3}
"""The tests whose topics have three replicas. The others share one node."""


def call(folder: Path, *command: str) -> str:
    """The output of a step of a build."""
    if "/" not in command[0] and shutil.which(command[0]) is None:
        raise SystemExit(f"this suite needs {command[0]}, which is not installed")
    done = subprocess.run(command, cwd=folder, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    if done.returncode:
        raise SystemExit(f"{' '.join(command)} has failed:\n{done.stdout[-3000:]}")
    return done.stdout


def run_test(command: list[str], folder: Path, log: Path, **environment: str) -> tuple[bool, str]:
    """Whether a test's process has succeeded, and its output."""
    with log.open("wb") as out:
        try:
            done = subprocess.run(
                command, cwd=folder, stdout=out, stderr=out, timeout=TEST_TIMEOUT, env=os.environ | environment
            )
        except subprocess.TimeoutExpired:
            return False, ""
    return done.returncode == 0, log.read_text(errors="replace")


class FranzGo:
    """The tests of the package `kgo`."""

    def __init__(self) -> None:
        self.gateway: dict[str, Any] = {"auto_create": 1, "fetch_compression": "lz4"}
        self._folder = folder = CACHE / f"franz-go-{FRANZ_GO[1]}"
        if not (folder / "kgo.test").exists():
            folder.mkdir(parents=True, exist_ok=True)
            (folder / "go.mod").write_text("module suite\n")
            call(folder, "go", "get", "-t", "@".join(FRANZ_GO))
            call(folder, "go", "test", "-c", "-o", "kgo.test", FRANZ_GO[0])
        self._source = Path(call(folder, "go", "list", "-f", "{{.Dir}}", FRANZ_GO[0]).splitlines()[-1])

    def tests(self) -> list[str]:
        texts = "".join(file.read_text() for file in sorted(self._source.glob("*_test.go")))
        return re.findall(r"(?m)^func (Test\w+)\(\w+ \*testing\.T\)", texts)

    def run(self, test: str, bootstrap: str, log: Path) -> str:
        command = [f"{self._folder}/kgo.test", "-test.v", "-test.timeout=120s", f"-test.run=^{test}$"]
        ok, said = run_test(command, self._source, log, KGO_SEEDS=bootstrap, KGO_TEST_RF="1", KGO_TEST_RECORDS="5000")
        return "failed" if not ok else "passed" if f"--- PASS: {test} " in said else "skipped"


class Librdkafka:
    """The tests that need a broker, without those that emulate a faulty network."""

    def __init__(self, protocol: str) -> None:
        self.gateway: dict[str, Any] = {"auto_create": 4}
        self._protocol = protocol
        self._folder = folder = CACHE / f"rdkafka-sys-{RDKAFKA_SYS}"
        self._source = source = folder / "vendor" / "rdkafka-sys" / "librdkafka"
        if not (source / "tests" / "test-runner").exists():
            (folder / "src").mkdir(parents=True, exist_ok=True)
            (folder / "src" / "lib.rs").touch()
            manifest = f'[package]\nname = "suite"\nversion = "0.0.0"\n[dependencies]\nrdkafka-sys = "={RDKAFKA_SYS}"\n'
            (folder / "Cargo.toml").write_text(manifest)
            call(folder, "cargo", "vendor", "vendor")
            call(source, "chmod", "+x", "configure", "lds-gen.py")
            call(source, "./configure", "--disable-curl", "--disable-gssapi", "--disable-optimization")
            call(source, "make", "libs")
            call(source, "make", "-C", "tests", "build")
        call(JAVA, "mvn", "-q", "dependency:copy-dependencies")
        classes = f"{JAVA}/target/dependency/*:{source}/tests/java"
        (folder / "libs").unlink(missing_ok=True)
        (folder / "libs").symlink_to(JAVA / "target" / "dependency")
        (folder / "bin").mkdir(exist_ok=True)
        for name, main in {"kafka-topics.sh": "org.apache.kafka.tools.TopicCommand", "kafka-run-class.sh": ""}.items():
            (folder / "bin" / name).write_text(f'#!/bin/sh\nexec java -cp "{classes}" {main} "$@"\n')
            (folder / "bin" / name).chmod(0o755)

    def tests(self) -> list[str]:
        found = re.findall(r"\b_TEST\((0\d{3})(_\w+,\s*[^,)]+)", (self._source / "tests" / "test.c").read_text())
        numbers = {number for number, flags in found if not re.search("LOCAL|SOCKEM|MANUAL|_mock", flags)}
        # A test ends at its first failure, and this one has all admin requests.
        parts = re.findall(r"\b(do_test_[A-Z]\w+)\(", (self._source / "tests" / "0081-admin.c").read_text())
        tests = numbers - {"0081"} | {f"0081-{part}" for part in parts}
        for number in ("0171", "0173", "0174", "0179"):  # with a case that cannot pass, or too many for a time limit
            text = next((self._source / "tests").glob(f"{number}-*.c")).read_text()
            main = text.partition(f"\nint main_{number}")[2].partition("\n}")[0]
            tests = tests - {number} | {f"{number}-{part}" for part in re.findall(r"\b(do_test_\w+)\(", main)}
        tests = tests - {"0177"} | {"0177-level=read_committed", "0177-level=read_uncommitted"}
        # It expects a response of its own for each of two partitions, which with one broker is a matter of chance.
        tests.remove("0179-do_test_destroy_with_explicit_ack")
        if "#define WITH_ZSTD 1" not in (self._source / "config.h").read_text():
            tests.remove("0171-do_test_all_compression_codecs")
        return sorted(tests, reverse=True)  # the long ones first

    def run(self, test: str, bootstrap: str, log: Path) -> str:
        number, _, part = test.partition("-")
        version = "4.2.0" if "0170" <= number <= "0186" else "4.0.0"  # the tests of share consumers
        conf = log.with_suffix(".conf")
        conf.write_text(f"bootstrap.servers={bootstrap}\ntest.timeout.multiplier=2\n")
        ok, said = run_test(
            ["./test-runner", "-p1", "-E", "-L"], self._source / "tests", log, TESTS=number, SUBTESTS=part,
            TEST_KAFKA_VERSION=version, KAFKA_PATH=str(self._folder), BROKERS=bootstrap,
            RDKAFKA_TEST_CONF=str(conf), TEST_CONSUMER_GROUP_PROTOCOL=self._protocol,
            LD_LIBRARY_PATH=f"{self._source}/src:{self._source}/src-cpp",
        )  # fmt: skip
        return "failed" if not ok else "passed" if re.search(rf" {number}_\w+ +\| +PASSED", said) else "skipped"


@contextlib.contextmanager
def gateways(settings: dict[str, Any], count: int, log: Path) -> Iterator[str]:
    """The addresses of a new cluster's gateways."""
    with (
        tempfile.TemporaryDirectory() as folder,
        ClusterProcesses(Path(folder), count, key="", kafka=settings, limits={"frame": "16MiB"}) as cluster,
    ):
        nodes = cluster.nodes.values()
        wait_for(lambda: all("is ready" in node.said() for node in nodes), 120)
        yield ",".join(node.kafka for node in nodes)
        log.write_text(said := "".join(node.said() for node in nodes))
        if re.search("Traceback|is started again", said):
            raise SystemExit(f"the gateway has failed; see {log}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("suite", choices=["franz-go", "librdkafka"])
    parser.add_argument("tests", nargs="*", help="only these, such as TestGroupETL or 0030")
    parser.add_argument("--protocol", choices=["classic", "consumer"], default="classic", help="of librdkafka's groups")
    parser.add_argument("--jobs", type=int, default=4, help="tests at a time")
    args = parser.parse_intermixed_args()
    suite = FranzGo() if args.suite == "franz-go" else Librdkafka(args.protocol)
    tests = args.tests or suite.tests()
    listed = tomllib.loads((HERE / "expected.toml").read_text())
    expected = listed[args.suite] | listed.get(f"{args.suite}-{args.protocol}", {})
    logs = CACHE / "logs" / f"{args.suite}-{args.protocol}"
    logs.mkdir(parents=True, exist_ok=True)

    def run(bootstrap: str, test: str) -> str:
        outcome = suite.run(test, bootstrap, logs / f"{test}.log")
        if test in expected:
            outcome = "failed as listed" if outcome == "failed" else "listed in vain"
        print(f"{test}: {outcome}{f' ({expected[test]})' if test in expected else ''}", flush=True)
        return outcome

    outcomes: dict[str, str] = {}
    for count in sorted({NODES.get(test, 1) for test in tests}):
        some = [test for test in tests if NODES.get(test, 1) == count]
        with (
            gateways(suite.gateway, count, logs / f"nodes-{count}.log") as bootstrap,
            ThreadPoolExecutor(args.jobs) as pool,
        ):
            outcomes |= zip(some, pool.map(partial(run, bootstrap), some), strict=True)
    for test in [test for test in tests if outcomes[test] == "failed"]:  # some measure times, and others disturb them
        with gateways(suite.gateway, NODES.get(test, 1), logs / f"node-{test}.log") as bootstrap:
            if run(bootstrap, test) == "passed":
                outcomes[test] = "passed when repeated alone"
    counts = Counter(outcomes.values())
    print(f"{', '.join(f'{count} {what}' for what, count in counts.items())}; the logs are in {logs}")
    return (
        1
        if set(counts) - {"passed", "passed when repeated alone", "skipped", "failed as listed"}
        or set(counts) <= {"skipped"}
        else 0
    )


if __name__ == "__main__":
    sys.exit(main())
