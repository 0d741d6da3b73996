"""A pipeline's state has the format that 0.28 reads, so that an app can go back to that version."""

from streams.apps import committed

from zbroker.streams import App, last


def test_the_progress_and_the_registration_have_format_7():
    app = App("app")
    app.stream("in").aggregate(n=last()).to("out")
    with app.simulate() as test:
        test.send("in", 1, "k")
        assert (committed(test).format, test._registry["out"].format) == (7, 7)
