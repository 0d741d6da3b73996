"""`AppSimulation.rows`."""

from zbroker.streams import App, count, tumbling


def test_rows_has_each_present_row_once_whatever_was_read():
    app = App("app")
    app.stream("in").window(tumbling("1m"), allowed_lateness="1h").aggregate(n=count()).to("out")
    with app.simulate() as test:
        start = test.now
        for minute in (0, 1, 0):
            test.send("in", {}, "van", timestamp=start + minute * 60_000)
            test.advance("5m")
        rows = test.rows("out")
        assert [(row.key, row.value["n"], row.headers) for row in rows] == [("van", 1, ()), ("van", 2, ())]
        assert test.read("out")[1:] == rows
        assert test.rows("out") == rows
        assert len(test.rows("in")) == 3
