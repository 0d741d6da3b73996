"""An app with `last`, `ttl=`, `greatest` and alarms, in simulated time. `plant_apps.py FILE` saves its topics."""

import pickle
import sys
from pathlib import Path

from zbroker.streams import App, count, distinct, greatest, last, mean, simulation, tumbling

DAY = 86_400_000


def simulate():
    app = App("plant")
    orders = app.table("orders").rows().key("customer")
    orders.aggregate(n=count(), newest=last("id")).to_table("open")
    app.stream("visits").aggregate(n=count()).key(lambda _: "all").aggregate(n=last("n")).to_table("latest")
    app.stream("visits").aggregate(n=count(), ttl="30d").to_table("active")
    app.stream("halls").aggregate(high=greatest()).to_table("highest")
    app.stream("badges").aggregate(n=distinct()).to_table("people")
    app.stream("peers").alarm("ratio", below=0.8, after="5m").to("weak")
    means = app.stream("readings").window(tumbling("1m")).aggregate(celsius=mean())
    means.alarm("celsius", above=-15).to("warm")
    test = app.simulate()
    for topic in ("orders", "peers"):
        test.broker.alter_topic(topic, cleanup="compact")
    test.crash()
    return test


def order(test, number, customer):
    test.send("orders", customer and {"id": number, "customer": customer}, str(number))
    test.advance("1s")


def main(target):
    simulation.TICKS_IN_FULL = 1
    with simulate() as test:
        for number, customer in enumerate(["ann", "ann", "bob"]):
            order(test, number, customer)
        for visitor in ("ann", "ann", "bob"):
            test.send("visits", 1, visitor)
        test.send("halls", '"unavailable"', "north")
        test.send("badges", '"17"', "gate")
        test.send("peers", {"ratio": 0}, "dead")
        test.send("readings", -5, "freezer")
        test.advance("117s")
        topics = {
            topic: [(log.start, log.end, [bytes(batch.chunk) for batch in log.batches]) for log in logs]
            for topic, logs in test.broker.logs.items()
        }
    target.write_bytes(pickle.dumps(topics))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
