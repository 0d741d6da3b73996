"""`open_windows.py SERVERS STATE NAME GRACE`: works off its input, and stops with its windows open.

With `--until-end` behind the arguments, it closes them. With `--senders`, it runs only the stages in front of `.key()`,
and so leaves its input between two stages. Any release with streams can run it.
"""

import sys

from zbroker.streams import (
    App,
    State,
    Timer,
    count,
    distinct,
    first,
    hopping,
    last,
    mean,
    session,
    top,
    total,
    tumbling,
)
from zbroker.streams.admin import AppAdmin
from zbroker.streams.task.task_manager import TaskManager
from zbroker.testing.nodes import wait_for

OUTPUTS = ("tumbling", "hopping", "panes", "hall", "sessions", "pairs", "alarms", "chained")
OUTPUTS_OF_0_4 = ("corrected", "halves", "asof", "newest")


def make_app(servers, state_dir, name, grace):
    app = App(name, servers, state_dir=state_dir, idle="1h", tasks=2)
    readings = app.stream("readings").key("sensor")
    plain = {"n": count(), "sum": total("celsius"), "mean": mean("celsius")}
    rich = {**plain, "kinds": distinct("celsius"), "first": first("celsius"), "top": top(2, by="number")}
    readings.window(tumbling("10s", grace=grace)).aggregate(**plain).to(f"{name}-tumbling")
    readings.window(hopping("30s", "10s", grace=grace)).aggregate(**rich).to(f"{name}-hopping")
    readings.window(hopping("30s", "10s", grace=grace)).aggregate(**plain).to(f"{name}-panes")
    tens = readings.window(tumbling("10s", grace=grace)).aggregate(**plain)
    tens.key(lambda _: "hall").window(tumbling("30s", grace=grace)).aggregate(n=total("n")).to(f"{name}-hall")
    readings.window(session("5s", grace=grace)).aggregate(**rich).to(f"{name}-sessions")
    warm = readings.filter(lambda reading: reading["celsius"] > 5)
    pairs = readings.join(warm, after="4s", how="left", grace=grace)
    pairs.map(lambda pair: [pair.left["number"], pair.right and pair.right["number"]]).to(f"{name}-pairs")

    neighbours = tens.join(tens, after="10s", grace=grace).window(tumbling("30s", grace=grace))
    neighbours.aggregate(pairs=count(), n=total(lambda pair: pair.right["n"])).to(f"{name}-chained")

    if not name.startswith("0_1-"):
        corrected = readings.window(tumbling("10s", grace=grace), allowed_lateness="1h").aggregate(**plain)
        corrected.to(f"{name}-corrected")
        corrected.window(tumbling("30s", grace=grace)).aggregate(n=last("n")).to(f"{name}-newest")
        tens.window(tumbling("30s", grace=grace)).aggregate(n=total("n"), mean=mean("sum")).to(f"{name}-halves")
        held = readings.join(warm, how="asof", grace=grace)
        held.map(lambda pair: [pair.left["number"], pair.right and pair.right["number"]]).to(f"{name}-asof")

    def report(newest: State[int]):
        yield {"silent after": newest.value}

    @app.each(readings, to=f"{name}-alarms", on_timer=report)
    def watch(reading, newest: State[int], timer: Timer):
        newest.value = reading["number"]
        timer.after("5s")

    return app


def main(servers, state_dir, name, grace, mode=""):
    app = make_app(servers, state_dir, name, grace)
    if mode == "--until-end":
        app.run(until_end=True)
        return
    stages = [stage for pipeline in app.pipelines() for stage in pipeline.stages]
    if mode == "--senders":
        stages = [stage for stage in stages if all(planned.source for planned in stage.inputs)]
        logs, assign = {stage.commit_log for stage in stages}, TaskManager.assign
        TaskManager.assign = lambda manager, tasks: assign(manager, {task for task in tasks if task[0] in logs})
    names = {stage.name for stage in stages}
    with AppAdmin(servers) as admin, app.started():

        def has_caught_up():
            if any(task.lag != 0 for task in admin.describe_app(name).tasks if task.stage in names):
                return False
            # A receiver has no lag either while its sender has yet to deliver.
            return all(admin.offsets(pipeline.output)[0] for pipeline in app.pipelines())

        wait_for(has_caught_up, 60, "the app's work")


if __name__ == "__main__":
    main(*sys.argv[1:])
