"""`zbroker work`, and the delays of `zbroker produce`, on one real node."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from click.testing import CliRunner
from support.patience import PATIENCE

from zbroker import Admin, Consumer, Producer, QueueWorker
from zbroker.cli.root import cli
from zbroker.testing.nodes import running_node, wait_for


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("node")) as node:
        yield node.servers


class Queue:
    """A topic, and the commands for a queue of the same name."""

    def __init__(self, servers, admin, name):
        self.servers, self.admin, self.name = servers, admin, name
        admin.create_topic(name)

    def send(self, *values, keys=None):
        with Producer(self.servers) as producer:
            producer.send_many(self.name, values, keys).result(PATIENCE)

    def arguments(self, options, command):
        common = [self.name, "--queue", self.name, "--servers", self.servers, "--set", "backoff=0s"]
        return ["work", *common, *options.split(), "--", *command]

    def work(self, options, *command):
        """Runs it in this process until the queue is empty. The commands write to this process's descriptors."""
        return CliRunner().invoke(cli, self.arguments(f"--until-empty {options}", command))

    @contextlib.contextmanager
    def start(self, options, script):
        command = [sys.executable, "-m", "zbroker", *self.arguments(options, ["sh", "-c", script])]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
            try:
                yield process
            finally:
                process.kill()

    def dead(self):
        return {job.offset: (job.attempts, job.error) for job in self.admin.jobs(self.name)}

    def rest(self):
        """The offsets and attempts of the jobs that another worker gets."""
        found = []
        with QueueWorker(self.servers, queue=self.name) as worker:
            worker.run(lambda job: found.append((job.offset, job.attempt)), until_empty=True)
        return sorted(found)


@pytest.fixture
def queue(server):
    with Admin(server, timeout=PATIENCE) as admin:
        yield Queue(server, admin, f"q{len(admin.topics())}")


def is_gone(pid):
    """Also true of a zombie: in a container, perhaps nobody collects orphans."""
    try:
        os.kill(pid, 0)
        with open(f"/proc/{pid}/stat") as status:
            return ") Z " in status.read()
    except ProcessLookupError:
        return True
    except FileNotFoundError:
        return False


def test_a_command_gets_the_job_and_the_key_only_if_that_is_text(queue, capfdbinary, monkeypatch):
    monkeypatch.setenv("ZBROKER_JOB_KEY", "inherited")
    keys = ["Ä $(id)", b"a\0b", b"\xff", None, b"k" * 200_000, b""]
    queue.send(b"\0\xff", None, b"2", b"3", b"4", b"5", keys=keys)
    names = "$ZBROKER_JOB_TOPIC/$ZBROKER_JOB_PARTITION/$ZBROKER_JOB_OFFSET $ZBROKER_JOB_ATTEMPT ${ZBROKER_JOB_KEY-none}"
    assert queue.work("", "sh", "-c", f'cat; echo " {names} $0"', "--queue").exit_code == 0
    found = [(b"\0\xff", "Ä $(id)"), (b"", "none"), (b"2", "none"), (b"3", "none"), (b"4", "none"), (b"5", "")]
    lines = [value + f" {queue.name}/0/{at} 1 {key} --queue".encode() for at, (value, key) in enumerate(found)]
    assert capfdbinary.readouterr().out.splitlines() == lines


def test_the_exit_status_is_the_outcome(queue, capfd):
    loud = "head -c 3000000 /dev/zero | tr '\\0' x >&2; echo ' the end' >&2; exit 3"
    queue.send("exit 0", "echo no photo >&2; exit 65", "[ $ZBROKER_JOB_ATTEMPT = 2 ]", "kill -9 $$", loud)
    assert queue.work("--concurrency 3 --set attempts=2", "sh").exit_code == 0
    dead = queue.dead()
    assert dead.pop(3)[1].startswith("killed by signal 9")
    assert dead == {1: (1, "exit status 65: no photo"), 4: (2, f"exit status 3: {'x' * 891} the end")}
    assert capfd.readouterr().err.count("x" * 1000) >= 1


def test_a_command_need_not_read_its_input_and_its_child_ends_with_the_worker(queue, capfd):
    queue.send(b"x" * 1_000_000, b"y" * 1_000_000)
    script = "if [ $ZBROKER_JOB_OFFSET = 0 ]; then exec 3<&0; sleep 600 <&3 & echo $!; else wc -c; fi"
    status = queue.work("", "sh", "-c", script).exit_code
    child, size = map(int, capfd.readouterr().out.split())
    assert (status, size, queue.dead(), is_gone(child)) == (0, 1_000_000, {}, True)


def test_a_failure_is_seen_although_the_parent_ignores_the_end_of_children(queue):
    queue.send(b"")
    before = signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    try:
        queue.work("--set attempts=1", "false")
    finally:
        signal.signal(signal.SIGCHLD, before)
    assert queue.dead() == {0: (1, "exit status 1")}


def test_job_timeout_kills_a_hung_command_with_its_children(queue, capfd):
    queue.send(b"")
    result = queue.work("--job-timeout 2s --set attempts=1", "sh", "-c", "setsid sleep 600 & echo $!; wait")
    assert (result.exit_code, "acknowledged" in result.stderr) == (0, False)
    assert queue.dead() == {0: (1, "it took longer than job_timeout (2 s)")}
    child = int(capfd.readouterr().out)
    wait_for(lambda: is_gone(child), PATIENCE, "the child's end")


def test_a_command_that_cannot_start_costs_no_attempt(queue, tmp_path):
    queue.send(b"")
    script = tmp_path / "job"
    script.write_text("echo no interpreter\n")
    assert "chmod +x" in queue.work("", str(script)).output
    script.chmod(0o755)
    for program, advice in ((str(script), "#!"), ("echo hello", "sh -c"), ("no-such-program", "no such program")):
        result = queue.work("", program)
        assert (result.exit_code, advice in result.output) == (1, True), result.output
    assert queue.rest() == [(0, 1)]


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ("work t --queue q ./resize.sh", "write it after --"),
        ("work t --queue q --", "write it after --"),
        ("work t -- true", "--queue"),
        ("work t --queue q --set atempts=3 -- true", "attempts"),
        ("produce t --delay soon", "expected seconds"),
        ("produce t --not-before 06:00", "expected a time"),
        ("produce t --delay 0 --not-before 2027-01-04", "cannot be used together"),
    ],
)
def test_wrong_arguments(arguments, said):
    result = CliRunner().invoke(cli, arguments.split())
    assert (result.exit_code, said in result.output) == (2, True), result.output


# Signals ---


def test_a_signal_waits_for_the_commands_and_releases_the_job_of_one_that_it_killed(queue, tmp_path):
    queue.send(b"", b"", b"")
    script = f"echo $ZBROKER_JOB_OFFSET $$; until [ -e '{tmp_path}/go' ]; do sleep 0.05; done"
    with queue.start("--concurrency 2", script) as worker:
        pids = dict(map(int, worker.stdout.readline().split()) for _ in range(2))
        worker.send_signal(signal.SIGTERM)
        assert b"declared queue" in worker.stderr.readline()
        assert b"a second signal" in worker.stderr.readline()
        os.killpg(pids[1], signal.SIGTERM)
        (tmp_path / "go").touch()
        assert (worker.communicate(timeout=PATIENCE), worker.returncode) == ((b"", b""), 143)
    assert queue.rest() == [(1, 1), (2, 1)]


def test_a_second_signal_kills_the_commands_and_releases_their_jobs(queue):
    queue.send(b"")
    with queue.start("--set lease=1h", "sleep 600 & echo $!; wait") as worker:
        child = int(worker.stdout.readline())
        worker.send_signal(signal.SIGINT)
        while b"a second signal" not in next(worker.stderr):
            pass
        worker.send_signal(signal.SIGINT)
        assert (worker.communicate(timeout=PATIENCE), worker.returncode) == ((b"", b""), 130)
    wait_for(lambda: is_gone(child), PATIENCE, "the child's end")
    assert queue.rest() == [(0, 1)]


def test_a_frozen_worker_leaves_no_command_running_beyond_its_timeout(queue):
    queue.send(b"")
    with queue.start("--job-timeout 2s", "echo $$; exec sleep 600") as worker:
        pid = int(worker.stdout.readline())
        worker.send_signal(signal.SIGSTOP)
        wait_for(lambda: is_gone(pid), PATIENCE, "the command's end")


def test_a_killed_worker_takes_its_command_along(queue):
    queue.send(b"x" * 500_000)
    with queue.start("", "(setsid sleep 600 & echo $!); echo $$; sleep 600") as worker:
        pids = [int(worker.stdout.readline()) for _ in range(2)]
        worker.kill()
    wait_for(lambda: all(map(is_gone, pids)), PATIENCE, "the command's end")


def test_a_signal_that_interrupts_no_wait_is_handled_while_the_command_runs(queue, tmp_path):
    queue.send(b"", b"")
    begun, go = tmp_path / "begun", tmp_path / "go"
    before = signal.getsignal(signal.SIGINT)

    def signal_this_thread():
        wait_for(begun.exists, PATIENCE, "the command")
        try:
            signal.pthread_kill(threading.get_ident(), signal.SIGINT)
            wait_for(lambda: handled, PATIENCE, "the signal's handler")
        finally:
            go.touch()

    handled, stop = [], QueueWorker.stop
    with pytest.MonkeyPatch.context() as patch, ThreadPoolExecutor(1) as pool:
        patch.setattr(QueueWorker, "stop", lambda worker: (stop(worker), handled.append(1)))
        sent = pool.submit(signal_this_thread)
        status = queue.work("", "sh", "-c", 'touch "$0"; until [ -e "$1" ]; do sleep 0.05; done', str(begun), str(go))
    sent.result()
    assert (status.exit_code, signal.getsignal(signal.SIGINT), queue.rest()) == (130, before, [(1, 1)])


def test_a_closed_pipe_ends_the_worker_and_fails_no_job(queue):
    with queue.start("", "echo done") as worker:
        worker.stdout.close()
        queue.send(b"", b"")
        assert worker.wait(PATIENCE) == 0
    assert queue.rest() == [(0, 1), (1, 1)]


# Delays ---


def test_produce_delays_records_of_every_format(queue):
    own = '{"value": "v", "headers": [["a", "b"], ["zbroker-delay", "5"]]}'
    for options, given in (
        ("--delay 10s", "line"),
        ("--delay 0s --key-separator =", "k=v"),
        ("--delay 1.5 --csv", "a,b\n1,2"),
        ("--not-before 2027-01-04T05:00Z --json", own),
    ):
        result = CliRunner().invoke(cli, ["produce", queue.name, "--servers", queue.servers, *options.split()], given)
        assert result.exit_code == 0, result.output
    with Consumer(queue.servers, queue.name, start="earliest", until_end=True) as consumer:
        assert [record.headers for record in consumer] == [
            *((("zbroker-delay", delay),) for delay in (b"10000", b"0", b"1500")),
            (("a", b"b"), ("zbroker-not-before", b"1799038800000")),
        ]


def test_a_signal_gives_prefetched_jobs_back_while_the_command_goes_on(queue, tmp_path):
    queue.send(*[b""] * 5)
    done = tmp_path / "done"
    with queue.start("--prefetch 3", f"echo begun; until [ -e {done} ]; do sleep 0.05; done") as process:
        assert process.stdout.readline() == b"begun\n"
        assert queue.admin.describe_queue(queue.name).leased == 4
        process.terminate()
        wait_for(lambda: queue.admin.describe_queue(queue.name).leased == 1, PATIENCE, "the release")
        done.touch()
        assert process.wait(PATIENCE) == 128 + signal.SIGTERM
    assert queue.rest() == [(offset, 1) for offset in range(1, 5)]


@pytest.mark.parametrize(
    ("options", "sentence"),
    [("--prefetch -1", "from 0 to 999"), ("--prefetch 999 --concurrency 2", "add up to 1001")],
)
def test_a_wrong_prefetch_is_refused(queue, options, sentence):
    result = queue.work(options, "true")
    assert (result.exit_code, sentence in result.stderr) == (2, True)


def test_further_parts_of_messages_are_named_once(queue):
    queue.send(b"plain")
    assert "leaves out" not in queue.work("", "true").stderr
    with Producer(queue.servers) as producer:
        producer.send_many(queue.name, [b"1", b"2", b"3"], headers={"zmq.frame": b"pixels"}).result(PATIENCE)
    result = queue.work("--concurrency 3", "true")
    assert (result.exit_code, result.stderr.count("a QueueWorker in Python has them in job.headers")) == (0, 1)
