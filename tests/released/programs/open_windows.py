"""`open_windows.py SERVERS STATE NAME GRACE`: works off its input, and stops with its windows open.

With `--until-end` behind the arguments, it closes them. Any release with streams can run it.
"""

import sys

from zbroker.streams import App, State, Timer, count, distinct, first, hopping, mean, session, top, total, tumbling
from zbroker.streams.admin import AppAdmin
from zbroker.testing.nodes import wait_for

OUTPUTS = ("tumbling", "hopping", "sessions", "pairs", "alarms")


def make_app(servers, state_dir, name, grace):
    app = App(name, servers, state_dir=state_dir, idle="1h", tasks=2)
    readings = app.stream("readings").key("sensor")
    plain = {"n": count(), "sum": total("celsius"), "mean": mean("celsius")}
    rich = {**plain, "kinds": distinct("celsius"), "first": first("celsius"), "top": top(2, by="number")}
    readings.window(tumbling("10s", grace=grace)).aggregate(**plain).to(f"{name}-tumbling")
    readings.window(hopping("30s", "10s", grace=grace)).aggregate(**rich).to(f"{name}-hopping")
    readings.window(session("5s", grace=grace)).aggregate(**rich).to(f"{name}-sessions")
    warm = readings.filter(lambda reading: reading["celsius"] > 5)
    pairs = readings.join(warm, after="4s", how="left", grace=grace)
    pairs.map(lambda pair: [pair.left["number"], pair.right and pair.right["number"]]).to(f"{name}-pairs")

    def report(last: State[int]):
        yield {"silent after": last.value}

    @app.each(readings, to=f"{name}-alarms", on_timer=report)
    def watch(reading, last: State[int], timer: Timer):
        last.value = reading["number"]
        timer.after("5s")

    return app


def main(servers, state_dir, name, grace, *until_end):
    app = make_app(servers, state_dir, name, grace)
    if until_end:
        app.run(until_end=True)
        return
    with AppAdmin(servers) as admin, app.started():

        def has_caught_up():
            return all(task.lag == 0 and task.processed for task in admin.describe_app(name).tasks)

        wait_for(has_caught_up, 60, "the app's work")


if __name__ == "__main__":
    main(*sys.argv[1:])
