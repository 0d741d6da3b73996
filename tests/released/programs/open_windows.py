"""A simulated app with each kind of open window. Any release with streams can run it.

`open_windows.py FILE` stops the app in the middle of its input, with records in its repartition topics. It saves all
topics as they are then, and the results with which the same release goes on.
"""

import itertools
import pickle
import random
import sys
from pathlib import Path

from zbroker.streams import App, count, distinct, first, greatest, hopping, last, mean, session, top, total, tumbling
from zbroker.streams.simulation import START

OUTPUTS = ("tumbling", "hopping", "ranked", "kinds", "sessions", "running", "pairs")


def simulate():
    app = App("plant")
    parts = app.stream("parts", time="at").key("line")
    numbers = {"n": count(), "sum": total("x"), "mean": mean("x"), "peak": greatest("x"), "first": first("x")}
    kinds = distinct("serial")
    parts.window(tumbling("10s")).aggregate(**numbers, last=last("x")).to("tumbling")
    parts.window(hopping("5s", "2s")).aggregate(**numbers).to("hopping")
    parts.window(hopping("4s", "1s")).aggregate(top=top(2, "at")).to("ranked")
    parts.window(hopping("1m", "30s")).aggregate(kinds=kinds).to("kinds")
    parts.window(session("60ms", grace="1m")).aggregate(n=count(), kinds=kinds).to("sessions")
    parts.aggregate(**numbers, kinds=kinds).to("running")
    app.stream("parts").key(lambda part: (part["line"], 1.0)).aggregate(n=count()).to("pairs")
    return app.simulate(partitions={"parts": 2})


def send(test, numbers):
    for number in numbers:
        rng = random.Random(number)
        at = START + number * 20 - rng.choice((0, 0, 0, 401))
        part = {"line": rng.choice("ab"), "x": rng.randrange(40) / 4, "serial": number % 330, "at": at}
        test.send("parts", part, partition=number % 2, run=False)


def stop_in_the_middle(test):
    send(test, range(400))
    test.run()
    send(test, range(400, 450))
    test.manager.assign({task for task in test.manager.tasks if ".key" in task[0]})
    test.run()
    for stage in (pipeline.stages[-1] for pipeline in test.pipelines):
        waiting = test.broker.logs[stage.inputs[0].topic]
        assert sum(batch.header.span for log in waiting for batch in log.batches) >= 50


def save(test):
    logs = {
        name: [(log.batches, log.start, log.end, log.producers) for log in partitions]
        for name, partitions in test.broker.logs.items()
    }
    return pickle.dumps((test.broker.topics, logs))


def load(test, saved):
    test.broker.topics, logs = pickle.loads(saved)
    test.broker._ids = itertools.count(1 << 20)
    for name, partitions in logs.items():
        for log, fields in zip(test.broker.logs[name], partitions, strict=True):
            log.batches, log.start, log.end, log.producers = fields


def go_on(test):
    """The results of windows, and the last ones of running aggregates."""
    test.crash()
    send(test, range(450, 600))
    test.run()
    test.finish()
    records = {topic: test.read(topic) for topic in OUTPUTS}
    found = {topic: {(one.key, one.value.get("start")): one.value for one in records[topic]} for topic in OUTPUTS}
    return found, [len(records[topic]) for topic in OUTPUTS[:-2]]


if __name__ == "__main__":
    test = simulate()
    stop_in_the_middle(test)
    Path(sys.argv[1]).write_bytes(pickle.dumps((save(test), go_on(test))))
