"""`produce --once` as a process: killed while its file grows, beside a second command, and through a fail-over."""

import json
import os
import random
import signal
import subprocess
import sys
import time

import pytest
from support.patience import PATIENCE

from zbroker import Admin, Consumer
from zbroker.base.system import WINDOWS
from zbroker.base.text import quote_word
from zbroker.testing.nodes import ClusterProcesses, running_node, wait_for

pytestmark = pytest.mark.slow

KILLED = 1 if WINDOWS else -signal.SIGKILL

OFTEN_COMMITTING = """
from zbroker.cli import main, root
from zbroker.cli.loading import file_loading, file_once
import zbroker.cli.commands.produce
file_loading.READ_SIZE = 4096
file_once.COMMIT_INTERVAL_S = 0.002
print(flush=True)
main()
"""
"""The command with many small transactions, so that kills hit each of their steps. It prints a line when it begins."""


class Logger:
    """A file that grows by parts of rows, and the commands that load it."""

    def __init__(self, folder, servers, seed):
        self.random = random.Random(seed)
        self.rows = 0
        self._servers = servers
        self._file = folder / "logger.csv"
        self._file.touch()
        self._unwritten = b"room,n\n"
        self._commands = []

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for command in self._commands:
            command.kill()
            command.communicate()

    def grow(self, count, *, is_whole=False):
        self._unwritten += "".join(f"Süd{n % 5},{n}\n" for n in range(self.rows, self.rows + count)).encode()
        self.rows += count
        size = len(self._unwritten) - (0 if is_whole else self.random.randrange(12))
        with self._file.open("ab") as file:
            file.write(self._unwritten[:size])
        self._unwritten = self._unwritten[size:]

    def start(self):
        arguments = ["produce", "rooms", "--csv", "--key-field", "room", "--once", "logger", "--servers", self._servers]
        with self._file.open("rb") as file:
            command = subprocess.Popen(
                [sys.executable, "-c", OFTEN_COMMITTING, *arguments],
                stdin=file,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                text=True,
            )
        self._commands.append(command)
        return command

    def kill_some(self, admin, rounds):
        """Kills one or two commands in each round, a random time after the topic has got more records."""
        for _ in range(rounds):
            self.grow(self.random.randrange(3000, 6000))
            ends = admin.offsets("rooms")
            commands = [self.start() for _ in range(self.random.choice([1, 2]))]
            for command in commands:
                command.stdout.readline()
            wait_for_records(admin, ends, commands)
            for command in commands:
                self.grow(20)
                time.sleep(self.random.uniform(0, 0.08))
                command.kill()
                said = command.communicate()[1]
                has_not_failed = command.returncode in (0, KILLED) and "zbroker: error" not in said
                assert has_not_failed or "a newer command has taken over" in said, said

    def finish(self):
        """Loads the rest, and checks that the topic has each row once and in order."""
        self.grow(10, is_whole=True)
        command = self.start()
        assert command.communicate(timeout=PATIENCE)[1] == ""
        assert command.returncode == 0
        found = {}
        with Consumer(self._servers, "rooms", start="earliest", until_end=True) as consumer:
            for record in consumer:
                found.setdefault(record.key.decode(), []).append(json.loads(record.value)["n"])
        assert found == {f"Süd{room}": list(range(room, self.rows, 5)) for room in range(5)}


def wait_for_records(admin, ends, commands):
    def has_begun():
        return admin.offsets("rooms") != ends or all(command.poll() is not None for command in commands)

    wait_for(has_begun, PATIENCE, "new records")


@pytest.mark.parametrize(
    ("seed", "rounds"), [(0, 4), *(pytest.param(seed, 15, marks=pytest.mark.long) for seed in range(1, 5))]
)
def test_killed_commands_store_each_row_once_and_in_order(node, tmp_path, seed, rounds):
    with Admin(node.servers, PATIENCE) as admin, Logger(tmp_path, node.servers, seed) as logger:
        admin.create_topic("rooms", partitions=3)
        logger.kill_some(admin, rounds)
        logger.finish()


@pytest.mark.long
@pytest.mark.parametrize(("seed", "rounds"), [(0, 1), (1, 4), (2, 4)])
def test_a_load_goes_on_through_a_fail_over(tmp_path, seed, rounds):
    with ClusterProcesses(tmp_path, 3) as cluster, Logger(tmp_path, cluster.servers, seed) as logger:
        with Admin(cluster.servers, PATIENCE) as admin:
            admin.create_topic("rooms", partitions=3)
            for left in reversed(range(rounds)):
                logger.grow(8000)
                victim = cluster.leader_of("rooms", logger.random.randrange(3))
                ends = admin.offsets("rooms")
                command = logger.start()
                wait_for_records(admin, ends, [command])
                cluster.kill(victim)
                said = command.communicate(timeout=PATIENCE)[1]
                assert command.returncode == 0, said
                logger.kill_some(admin, 1)
                if left:
                    cluster.restart(victim, PATIENCE)
                    cluster.wait_until_healed(PATIENCE)
        logger.finish()


def test_a_pipe_is_committed_when_it_pauses_and_a_newer_command_takes_over(node):
    arguments = [sys.executable, "-m", "zbroker", "produce", "lines", "--once", "log", "--servers", node.servers]
    with Admin(node.servers, PATIENCE) as admin:
        admin.create_topic("lines")
    with (
        Consumer(node.servers, "lines", start="earliest") as consumer,
        subprocess.Popen(arguments, stdin=subprocess.PIPE, stderr=subprocess.PIPE, bufsize=0) as older,
    ):
        older.stdin.write(b"a\nb")
        assert [record.value for record in wait_for(lambda: consumer.poll(1), PATIENCE)] == [b"a"]
        subprocess.run(arguments, input=b"a\nb\n", check=True, timeout=PATIENCE)
        said = older.communicate(b"\n", PATIENCE)[1].decode()
    assert "a newer command has taken over the load of 'log' (1 record stored)" in said
    with Consumer(node.servers, "lines", start="earliest", until_end=True) as consumer:
        assert [record.value for record in consumer] == [b"a", b"b"]


@pytest.mark.keyless("it makes its own key")
def test_the_errors_name_the_rights_that_a_load_needs(tmp_path):
    key = tmp_path / "cluster.key"
    subprocess.run([sys.executable, "-m", "zbroker", "key", "new"], cwd=tmp_path, check=True, capture_output=True)
    with running_node(tmp_path / "node", key=key) as node, Admin(node.servers, PATIENCE, key=key) as admin:
        admin.create_topic("lines")
        admin.add_user("logger", tmp_path / "logger.key", write=["lines"])

        def load():
            return subprocess.run(
                [sys.executable, "-m", "zbroker", "produce", "lines", "--once", "log"],
                env={**os.environ, "ZBROKER_SERVERS": node.servers, "ZBROKER_KEY": str(tmp_path / "logger.key")},
                input="a\n",
                capture_output=True,
                text=True,
                timeout=PATIENCE,
                check=False,
            )

        assert f"zbroker user allow logger --group {quote_word('once:lines:*')}" in load().stderr
        admin.allow("logger", group=["once:lines:*"])
        assert "zbroker user allow logger --read lines" in load().stderr
        admin.allow("logger", read=["lines"])
        assert load().returncode == 0
        assert admin.offsets("lines")[0] > 0
