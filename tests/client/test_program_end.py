"""What a program has sent when it ends without `close`, whichever exit hooks there are beside the clients' own."""

import subprocess
import sys

import pytest
from support.fakebroker import FakeBroker

pytestmark = pytest.mark.slow

LARGE = """
import sys, zbroker
producer = zbroker.Producer(sys.argv[1], linger_ms=60_000)
producer.send("t", b"a" * 70_000).result()
producer.send("t", b"b" * 70_000)
"""

LATE_HOOK = """
import atexit, sys

def goodbye():
    with zbroker.Producer(sys.argv[1]) as producer:
        producer.send("t", b"b" * 70_000)

atexit.register(goodbye)
import zbroker
with zbroker.Producer(sys.argv[1]) as first:
    first.send("t", b"a" * 70_000)
"""

BUFFERED_LOG = """
import logging.handlers, sys, zbroker
producer = zbroker.Producer(sys.argv[1])
producer.send("t", b"a").result()
buffer = logging.handlers.BufferingHandler(9)

def flush():
    while buffer.buffer:
        producer.send("t", buffer.buffer.pop(0).getMessage())

buffer.flush = flush
logging.getLogger("plant").addHandler(buffer)
logging.getLogger("plant").error("b")
"""


@pytest.mark.parametrize(
    ("program", "size"), [(LARGE, 70_000), (LATE_HOOK, 70_000), (BUFFERED_LOG, 1)], ids=["large", "late hook", "log"]
)
def test_the_last_record_arrives(program, size):
    if program is LATE_HOOK and sys.version_info[:2] == (3, 12):
        pytest.skip("Python 3.12 starts no thread in an exit hook")
    with FakeBroker({"t": 1}) as broker:
        done = subprocess.run([sys.executable, "-c", program, broker.server], capture_output=True, timeout=60)
        assert broker.values("t", 0) == [b"a" * size, b"b" * size], done.stderr
    assert (done.returncode, done.stderr) == (0, b"")
