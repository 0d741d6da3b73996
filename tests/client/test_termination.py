"""What SIGTERM does to a program without a handler of its own, and the exit status of a `multiprocessing` child."""

import signal
import subprocess
import sys
import textwrap

import pytest
from support.fakebroker import FakeBroker
from support.patience import PATIENCE

from zbroker.client import base_client, termination
from zbroker.testing.nodes import free_ports

pytestmark = pytest.mark.slow

START = """
import asyncio, atexit, multiprocessing, os, signal, sys, threading, time
atexit.register(print, "hook")
import zbroker
from zbroker.client import termination
termination.UNWIND_SECONDS = float(sys.argv[2])

def new(kind=zbroker.Producer, **options):
    return kind(sys.argv[1], linger_ms=60_000, **options)

def linger(producer):
    producer.send("t", b"first").result()  # a producer's first record does not linger
    producer.send("t", b"a")

def stopped():
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(600)
"""
SENT = [b"first", b"a"]


def run(program, servers, unwind=600):
    command = [sys.executable, "-c", START + textwrap.dedent(program), servers, str(unwind)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE)
    return done.returncode, done.stdout, done.stderr


@pytest.fixture
def broker():
    with FakeBroker({"t": 1}) as broker:
        yield broker


@pytest.fixture
def nobody():
    return f"127.0.0.1:{free_ports(1)}"


ENDING = {
    "with": """
        with new() as producer:
            linger(producer)
            stopped()
        """,
    "never closed": """
        producer = new()
        linger(producer)
        stopped()
        """,
    "sends in a thread": """
        producer = new()
        thread = threading.Thread(target=linger, args=(producer,))
        thread.start()
        thread.join()
        stopped()
        """,
    "asyncio": """
        async def main():
            async with new(zbroker.AsyncProducer) as producer:
                await producer.send_and_wait("t", b"first")
                await producer.send("t", b"a")
                asyncio.get_running_loop().call_soon(os.kill, os.getpid(), signal.SIGTERM)
                await asyncio.sleep(600)
        asyncio.run(main())
        """,
    "two signals": """
        with new() as producer:
            try:
                stopped()
            finally:
                signal.raise_signal(signal.SIGTERM)
                linger(producer)
        """,
}


@pytest.mark.parametrize("program", ENDING.values(), ids=ENDING)
def test_the_last_record_is_sent_and_the_process_ends_by_the_signal(broker, program):
    assert run(program, broker.server) == (-signal.SIGTERM, "hook\n", "")
    assert broker.values("t", 0) == SENT


GOING_ON = {
    "swallowed": """
        producer = new()
        linger(producer)
        print("sent")
        while True:
            try:
                stopped()
            except:
                pass
        """,
    "thread": """
        producer = new()
        linger(producer)
        print("sent")
        threading.Thread(target=time.sleep, args=(600,)).start()
        stopped()
        """,
}


@pytest.mark.parametrize("program", GOING_ON.values(), ids=GOING_ON)
def test_a_program_that_goes_on_is_ended_after_its_records_are_sent(broker, program):
    program = f"termination.FINISH_SECONDS = termination.HANDLER_SECONDS = 600\n{textwrap.dedent(program)}"
    assert run(program, broker.server, unwind=0.1) == (-signal.SIGTERM, "sent\n", "")
    assert broker.values("t", 0) == SENT


def test_the_steps_end_within_ten_seconds():
    assert base_client.EXIT_TIMEOUT < termination.UNWIND_SECONDS
    steps = termination.FINISH_SECONDS + termination.HANDLER_SECONDS + termination.ALARM_SECONDS
    assert termination.UNWIND_SECONDS + steps < 10


def test_files_that_the_program_has_left_open_are_written(broker, tmp_path):
    program = f"""
        producer = new()
        log = open({str(tmp_path / "log")!r}, "w")
        log.write("reading")
        stopped()
        """
    assert run(program, broker.server) == (-signal.SIGTERM, "hook\n", "")
    assert (tmp_path / "log").read_text() == "reading"


def test_a_hang_in_the_interpreters_last_steps_is_ended(broker):
    program = """
        class Hangs:
            def __del__(self, sleep=time.sleep, shorten=signal.setitimer, timer=signal.ITIMER_REAL):
                if shorten(timer, 0.01)[0]:
                    sleep(600)
        producer, hangs = new(), Hangs()
        stopped()
        """
    assert run(program, broker.server)[0] == -signal.SIGALRM


def test_a_program_that_goes_on_leaves_no_daemon_child(broker):
    """The child shares the pipes, so `run` returns only when it has ended."""
    program = """
        termination.FINISH_SECONDS = termination.HANDLER_SECONDS = 600
        producer = new()
        multiprocessing.get_context("fork").Process(target=time.sleep, args=(600,), daemon=True).start()
        try:
            stopped()
        finally:
            time.sleep(600)
        """
    assert run(program, broker.server, unwind=0.1) == (-signal.SIGTERM, "", "")


@pytest.mark.parametrize("before", ["pass", "new()"])
def test_the_handler_of_a_native_library_stays(broker, before):
    program = f"""
        import faulthandler
        {before}
        faulthandler.register(signal.SIGTERM, all_threads=False)
        with new() as producer:
            linger(producer)
            signal.raise_signal(signal.SIGTERM)
        """
    status, _, errors = run(program, broker.server)
    assert status == 0
    assert "most recent call first" in errors


def test_unsent_records_are_counted(nobody):
    program = f"termination.HANDLER_SECONDS = 600\n{textwrap.dedent(GOING_ON['swallowed'])}"
    program = program.replace("linger(producer)", 'producer.send_many("t", [b"a"] * 7)')
    status, _, errors = run(program, nobody, unwind=0.1)
    assert status == -signal.SIGTERM
    assert "7 records" in errors


@pytest.mark.parametrize("when", ["before", "after"])
def test_a_programs_own_handler_stays(broker, when):
    own = "signal.signal(signal.SIGTERM, lambda *_: print('mine'))"
    first, second = (own, "pass") if when == "before" else ("pass", own)
    program = f"""
        {first}
        with new() as producer:
            {second}
            linger(producer)
            signal.raise_signal(signal.SIGTERM)
        """
    assert run(program, broker.server) == (0, "mine\nhook\n", "")


def test_a_program_whose_ctrl_c_kills_keeps_the_default_action(broker):
    program = """
        with new() as producer:
            signal.signal(signal.SIGINT, signal.SIG_DFL)
            linger(producer)
            print(signal.getsignal(signal.SIGTERM) is signal.SIG_DFL)
        """
    assert run(program, broker.server) == (0, "True\nhook\n", "")


def test_a_child_that_is_terminated_at_once_ends(broker):
    program = """
        with new():
            for _ in range(20):
                child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(600,))
                child.start()
                child.terminate()
                child.join()
                assert child.exitcode == -signal.SIGTERM
            assert not signal.pthread_sigmask(signal.SIG_BLOCK, [])
        """
    assert run(program, broker.server) == (0, "hook\n", "")


def test_a_child_that_sends_gets_a_handler_of_its_own(broker):
    program = """
        def work():
            linger(producer)
            stopped()
        with new() as producer:
            child = multiprocessing.get_context("fork").Process(target=work)
            child.start()
            child.join()
        print(child.exitcode)
        """
    assert run(program, broker.server) == (0, "-15\nhook\n", "")
    assert broker.values("t", 0) == SENT


CHILD = """
import multiprocessing, sys, zbroker
from zbroker.client import base_client
base_client.EXIT_TIMEOUT = 0.01

def work(servers, answers):
    global producer
    producer = zbroker.Producer(servers)
    producer.send("t", b"a")
    answers.put("answer")

if __name__ == "__main__":
    context = multiprocessing.get_context(sys.argv[2])
    answers = context.Queue()
    child = context.Process(target=work, args=(sys.argv[1], answers))
    child.start()
    print(answers.get())
    child.join()
    print(child.exitcode)
"""


@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_a_child_that_has_lost_a_record_does_not_exit_with_0(nobody, tmp_path, method):
    (tmp_path / "child.py").write_text(CHILD)
    command = [sys.executable, tmp_path / "child.py", nobody, method]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE)
    assert done.stdout == "answer\n120\n", done.stderr
