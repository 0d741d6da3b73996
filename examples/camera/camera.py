"""Stands in for a camera and its slow control, and publishes one run. Plain ZeroMQ, without zbroker."""

import argparse
import json
import time
import zlib

import numpy as np
import zmq

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--frames", type=int, default=50)
parser.add_argument("--rate", type=float, default=10, help="frames a second")
parser.add_argument("--side", type=int, default=1600, help="pixels; 1600 gives frames of 5 MB")
args = parser.parse_args()

random = np.random.default_rng()
checksum = 0
with zmq.Context() as context, context.socket(zmq.XPUB) as camera, context.socket(zmq.XPUB) as control:
    camera.sndhwm = 20  # the default of 1,000 would keep 5 GB for a stuck subscriber
    camera.bind("tcp://127.0.0.1:5556")
    control.bind("tcp://127.0.0.1:5557")
    camera.recv()  # an XPUB is a PUB that can wait for a subscriber, so the first messages are not lost
    control.recv()
    start = time.monotonic()
    for number in range(args.frames):
        if number % 5 == 0:
            control.send_multipart([b"cooler", json.dumps({"celsius": round(random.normal(-20, 1), 1)}).encode()])
        time.sleep(max(0, start + (number + 1) / args.rate - time.monotonic()))
        image = random.integers(4096, size=(args.side, args.side), dtype=np.uint16)
        metadata = {"number": number, "dtype": image.dtype.str, "shape": image.shape}
        camera.send_multipart([b"camera", json.dumps(metadata).encode(), image])
        checksum = zlib.crc32(image, checksum)
print(f"{args.frames} frames, checksum {checksum:08x}")
