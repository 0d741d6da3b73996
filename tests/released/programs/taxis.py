"""An app with a running count, a ranking over it, and open windows. It stops when it has counted some trips."""

import json
import sys

from zbroker import Consumer
from zbroker.streams import App, count, last, top, tumbling
from zbroker.testing.nodes import wait_for


def make_app(servers, state_dir, end="to"):
    app = App("taxis", servers, state_dir=state_dir, idle="1h")
    trips = app.stream("trips")
    counts = trips.aggregate(zone=last(), n=count())
    getattr(counts, end)("zones")
    getattr(counts.key(lambda _row: "all").aggregate(best=top(2, by="n")), end)("best")
    getattr(trips.window(tumbling("1h")).aggregate(n=count()).changes(), end)("hours")
    return app


def main(servers, state_dir, trips):
    def has_counted(topic):
        with Consumer(servers, topic, start="earliest", until_end=True) as consumer:
            rows = [json.loads(record.value) for record in consumer]
        return any(row.get("best", [row])[0]["n"] == int(trips) for row in rows)

    with make_app(servers, state_dir).started():  # `until_end` would close the windows
        wait_for(lambda: all(map(has_counted, ("zones", "best", "hours"))), 60, "the app's work")


if __name__ == "__main__":
    main(*sys.argv[1:])
