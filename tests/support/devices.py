"""A device that keeps writing, whatever happens to its cluster."""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

from zbroker import Producer
from zbroker.errors import ZBrokerError


@contextlib.contextmanager
def device_writing(servers, key):
    """Sends readings with one producer during a block. Yields the list of the acknowledged readings' offsets."""
    stored = []
    stopping = threading.Event()

    def write():
        with Producer(servers, key=key) as producer:
            while not stopping.wait(0.1):
                with contextlib.suppress(ZBrokerError):
                    stored.append(producer.send("readings", b'{"celsius": 20.5}', key="oven-7").result().offset)

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            yield stored
        finally:
            stopping.set()
        writer.result()
