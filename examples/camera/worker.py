"""Measures the brightness of frames. Any number of copies share the frames, on any machines."""

import json

import numpy as np

from zbroker import Producer, QueueWorker


def measure(job):
    metadata = json.loads(job.value)
    image = np.frombuffer(dict(job.headers)["zmq.frame"], metadata["dtype"])
    result = {"number": metadata["number"], "mean": float(image.mean())}
    return producer.send("brightness", result, timestamp=job.timestamp)  # the job ends once this is stored


with (
    Producer(serializer="json") as producer,
    QueueWorker(None, "camera", queue="measure", job_timeout=60, wait_for_cluster=True) as worker,
):
    worker.run(measure)
