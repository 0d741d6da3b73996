"""Loads the frames between two times into one array: python load.py 2026-03-03T14:00 2026-03-03T14:05"""

import json
import sys
import zlib
from datetime import datetime

import numpy as np

from zbroker import Consumer


def to_image(record):
    metadata = json.loads(record.value)
    return np.frombuffer(dict(record.headers)["zmq.frame"], metadata["dtype"]).reshape(metadata["shape"])


if len(sys.argv) != 3:
    sys.exit(__doc__)
start, until = map(datetime.fromisoformat, sys.argv[1:])
with Consumer(None, "camera", start=start, until=until) as consumer:
    run = np.array([to_image(record) for record in consumer])
print(f"{run.shape} {run.dtype}, checksum {zlib.crc32(run):08x}")
