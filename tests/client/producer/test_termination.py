"""What SIGTERM does to a program with a producer."""

import signal
import subprocess
import sys
import textwrap

import pytest
from support.fakebroker import FakeBroker
from support.patience import PATIENCE

START = """
import asyncio, ctypes, multiprocessing, os, signal, sys, threading, time
from zbroker import AsyncProducer, Producer

producer = Producer(sys.argv[1], linger_ms=60_000)

def ready():
    os.write(1, b"ready\\n")

def wait():
    ready()
    time.sleep(600)
"""


@pytest.fixture
def broker():
    with FakeBroker({"t": 1}) as broker:
        yield broker


def terminated(server, program):
    """Returns the status, the further output and the log of a program that gets SIGTERM when it is ready."""
    command = [sys.executable, "-c", START + textwrap.dedent(program), server]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, bufsize=0) as process:
        try:
            assert process.stdout.readline() == b"ready\n", process.stderr.read()
            process.terminate()
            output, log = process.communicate(timeout=PATIENCE)
        finally:
            process.kill()
    return process.returncode, output.decode(), log.decode()


UNHANDLED = {
    "with": """
        with producer:
            producer.send("t", "a")
            assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
            wait()
    """,
    "thread": """
        threading.Thread(target=lambda: (producer.send("t", "a"), wait())).start()
    """,
    "call that ignores signals": """
        producer.send("t", "a")
        ready()
        mutex = ctypes.create_string_buffer(128)
        for _ in range(2):
            ctypes.CDLL(None).pthread_mutex_lock(mutex)
    """,
    "asyncio": """
        async def main():
            asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, print)
            async with AsyncProducer(sys.argv[1], linger_ms=60_000) as producer:
                await producer.send("t", "a")
                ready()
                await asyncio.sleep(600)
        asyncio.run(main())
    """,
    "terminated children": """
        producer.send("t", "a")
        for _ in range(20):
            child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(600,))
            child.start()
            child.terminate()
            child.join()
            assert child.exitcode == -signal.SIGTERM
        wait()
    """,
    "closed producer": """
        with producer:
            producer.send("t", "a")
        wait()
    """,
}


@pytest.mark.parametrize("name", UNHANDLED)
def test_the_records_are_sent_and_the_signal_ends_the_program(broker, name):
    status, _, log = terminated(broker.server, UNHANDLED[name])
    assert (status, broker.values("t", 0)) == (-signal.SIGTERM, [b"a"])
    assert "Traceback" not in log


def test_every_record_that_send_has_taken_arrives(broker):
    program = """
        producer.send("t", "0")
        ready()
        for number in range(1, 10**9):
            producer.send("t", str(number))
            os.write(1, b".")
            time.sleep(0.0001)
    """
    status, output, log = terminated(broker.server, program)
    assert (status, log) == (-signal.SIGTERM, "")
    assert len(broker.values("t", 0)) - 1 in (len(output), len(output) + 1)


@pytest.mark.parametrize("order", ["handle(); send()", "send(); handle()"])
def test_a_handler_of_the_program_decides_alone(broker, order):
    program = f"""
        signals = []
        handle = lambda: signal.signal(signal.SIGTERM, lambda *_: signals.append(1))
        send = lambda: producer.send("t", "a")
        {order}
        ready()
        while not signals:
            time.sleep(0.01)
        producer.send("t", "b")
        producer.close()
        signal.raise_signal(signal.SIGTERM)
        print(len(signals))
    """
    assert terminated(broker.server, program) == (0, "2\n", "")
    assert broker.values("t", 0) == [b"a", b"b"]


@pytest.mark.slow
def test_without_a_cluster_the_program_ends_all_the_same_and_names_its_loss():
    with FakeBroker({"t": 1}) as gone:
        server = gone.server
    status, _, log = terminated(server, 'producer.send("t", "a"); wait()')
    assert status == -signal.SIGTERM
    assert "1 record" in log
