"""Workers and apps that start before the cluster."""

import asyncio
import contextlib
import signal
import subprocess
import sys
import threading

import pytest
from click.testing import CliRunner
from support.patience import PATIENCE

from zbroker import Admin, AsyncQueueWorker, Producer, QueueWorker, ServersUnreachable, UnknownTopic
from zbroker.cli.root import cli
from zbroker.dramatiq import ZBroker
from zbroker.streams import App
from zbroker.testing.nodes import free_ports, running_node, wait_for

pytestmark = pytest.mark.processes

PROGRAM = 'from zbroker.streams import App\napp = App("copy")\napp.stream("jobs").to("out")\n'
WORK = ("work", "jobs", "--queue", "q", "--timeout", "1", "--until-empty")
APP = ("app", "run", "program.py", "--until-end")


@contextlib.contextmanager
def waiting(folder, servers, words):
    """Starts a command, and yields its process once it has said that it waits."""
    (folder / "program.py").write_text(PROGRAM)
    log = folder / f"{words[0]}.log"
    command = [sys.executable, "-m", "zbroker", *words, "--wait-for-cluster", "--servers", servers]
    if words == WORK:
        command += ["--", "touch", "done"]
    with log.open("w") as errors, subprocess.Popen(command, cwd=folder, stderr=errors) as process:
        try:
            wait_for(lambda: "is waiting for the cluster" in log.read_text(), PATIENCE)
            yield process
        finally:
            process.kill()


def test_all_kinds_of_workers_start_once_the_cluster_is_there(tmp_path, monkeypatch):
    monkeypatch.setenv("ZBROKER_STATE_DIR", str(tmp_path / "state"))
    with running_node(tmp_path / "node") as node, contextlib.ExitStack() as stack:
        with Admin(node.servers, PATIENCE) as admin, Producer(node.servers) as producer:
            admin.create_topics(["jobs", "out"])
            for queue in ("q", "other"):
                admin.declare_queue(queue, "jobs")
            producer.send("jobs", b"1").result(PATIENCE)
        node.stop()
        processes = [stack.enter_context(waiting(tmp_path, node.servers, words)) for words in (WORK, APP)]
        options = {"queue": "other", "request_timeout": 0.5, "wait_for_cluster": True}
        worker = stack.enter_context(QueueWorker(node.servers, "jobs", **options))
        mistyped = stack.enter_context(QueueWorker(node.servers, "jbos", **options))
        broker = stack.enter_context(contextlib.closing(ZBroker(node.servers, wait_for_cluster=True)))
        consumer = stack.enter_context(contextlib.closing(broker.consume("default", timeout=10)))
        assert worker.take(0.1) == []
        assert next(consumer) is None
        node.start(PATIENCE)
        assert [process.wait(PATIENCE) for process in processes] == [0, 0]
        assert (tmp_path / "done").exists()
        assert "the cluster answers" in (tmp_path / "app.log").read_text()
        assert [job.value for job in worker.take(PATIENCE)] == [b"1"]
        with pytest.raises(UnknownTopic):
            mistyped.take(PATIENCE)
        with Admin(node.servers, PATIENCE) as admin:
            assert admin.offsets("out") == {0: 1}
            wait_for(lambda: next(consumer) or "dramatiq.default" in [topic.name for topic in admin.topics()], PATIENCE)


@pytest.mark.parametrize(("words", "status"), [(WORK, 130), (APP, 0), ((*APP, "--workers", "2"), 0)])
def test_ctrl_c_ends_the_wait(tmp_path, words, status):
    with waiting(tmp_path, f"127.0.0.1:{free_ports(1)}", words) as process:
        process.send_signal(signal.SIGINT)
        assert process.wait(PATIENCE) == status
    assert "Traceback" not in (tmp_path / f"{words[0]}.log").read_text()


def test_stop_ends_the_wait_of_an_app(caplog):
    app = App("copy", f"127.0.0.1:{free_ports(1)}")
    app.stream("jobs").to("out")
    thread = threading.Thread(target=app.run, kwargs={"wait_for_cluster": True}, daemon=True)
    thread.start()
    wait_for(lambda: "app copy is waiting" in caplog.text, PATIENCE)
    app.stop()
    thread.join(PATIENCE)
    assert not thread.is_alive()


def test_an_async_worker_waits_beyond_its_request_timeout_until_it_is_stopped():
    async def main():
        servers = f"127.0.0.1:{free_ports(1)}"
        async with AsyncQueueWorker(servers, "jobs", queue="q", request_timeout=0.1, wait_for_cluster=True) as worker:
            running = asyncio.create_task(worker.run(print))
            assert await worker.take(0.1) == []
            assert not running.done()
            worker.stop()
            await running

    asyncio.run(main())


def test_a_command_that_finds_no_node_names_the_option(tmp_path, monkeypatch):
    def fail(*_args, **_options):
        raise ServersUnreachable("no server answered")

    monkeypatch.setattr(App, "run", fail)
    (program := tmp_path / "unanswered.py").write_text(PROGRAM)
    servers = ("--servers", f"127.0.0.1:{free_ports(1)}")
    for words in (("app", "run", str(program), "--until-end", *servers), (*WORK, *servers, "--", "true")):
        result = CliRunner().invoke(cli, words)
        assert (result.exit_code, "add --wait-for-cluster" in result.stderr) == (1, True), result.stderr
