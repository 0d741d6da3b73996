"""Only a pipeline with state that 0.25 would misread gets the format that this version refuses."""

import pytest
from streams.apps import committed

from zbroker.streams import App, State, count, last, tumbling


def remember(value, _state: State[int]):
    yield value


def pairs(app, **options):
    return app.stream("in").join(app.stream("other"), **options)


PROGRAMS = {
    "window": (6, lambda app: app.stream("in").window(tumbling("1m")).aggregate(n=last())),
    "last": (6, lambda app: app.stream("in").aggregate(n=last())),
    "state": (6, lambda app: app.stream("in").process(remember)),
    "inner join": (6, lambda app: pairs(app, within="1m").aggregate(n=count())),
    "final pairs": (6, lambda app: pairs(app, how="asof")),
    "as-of join": (7, lambda app: pairs(app, how="asof").aggregate(n=count())),
    "left join": (7, lambda app: pairs(app, how="left", within="1m").window(tumbling("1m")).aggregate(n=count())),
    "ttl": (7, lambda app: app.stream("in").aggregate(n=count(), ttl="1d")),
    "state with ttl": (7, lambda app: app.stream("in").process(remember, ttl="1d")),
    "last of rows": (7, lambda app: app.table("in").rows().aggregate(n=last())),
}


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_pipeline_stores_the_oldest_format_that_fits(name):
    expected, build = PROGRAMS[name]
    app = App("app")
    build(app).to("out")
    with app.simulate() as test:
        test.send("in", 1, "k")
        assert (committed(test).format, test._registry["out"].format) == (expected, expected)


def test_last_gets_the_new_format_once_its_topic_has_rows():
    app = App("app")
    app.stream("in").aggregate(n=last()).to("out")
    with app.simulate() as test:
        test.send("in", 1, "k", headers=[("zbroker.row", b"1"), ("zbroker.replaces", b""), ("zbroker.table", b"keys")])
        test.crash()
        test.advance("1s")
        assert committed(test).format == 7
