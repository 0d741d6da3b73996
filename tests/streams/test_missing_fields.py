"""The error for a record without a field names a step that lets the app go on with its state."""

import re

import pytest

from zbroker.errors import AppFailed
from zbroker.streams import App, count, mean, tumbling


def program(before_key="", before_window=""):
    app = App("speeds")
    keyed = eval(f"stream{before_key}.key('van'){before_window}", {"stream": app.stream("readings")})
    keyed.window(tumbling("1m")).aggregate(n=count(), speed=mean("speed")).to("minutes")
    return app


@pytest.mark.slow
@pytest.mark.parametrize(
    ("reading", "place", "counted"), [({"van": "a"}, "before_window", 3), ({"speed": 9}, "before_key", 2)]
)
def test_the_advised_step_keeps_the_state(reading, place, counted):
    test = program().simulate(partitions=1)
    test.send("readings", {"van": "a", "speed": 1})
    test.advance("10s")
    with pytest.raises(AppFailed, match="check the spelling") as failed:
        test.send("readings", reading)
    (step,) = re.findall(r"put (\..*\)) before", str(failed.value))
    test.pipelines = program(**{place: step}).pipelines()
    test.crash()
    test.send("readings", {"van": "a", "speed": 3})
    test.advance("2m")
    assert [(one.value["n"], one.value["speed"]) for one in test.read("minutes")] == [(counted, 2)]
