"""The warning about a join that matches nothing, and the healthy joins that must not get it."""

import pytest

from zbroker.streams import App
from zbroker.streams.operators.join_tally import MANY

JOINS = {
    "table": lambda app: (app.table("customers"), {}),
    "left table": lambda app: (app.table("customers"), {"how": "left"}),
    "broadcast": lambda app: (app.table("customers", broadcast=True), {}),
    "stream": lambda app: (app.stream("customers"), {"within": "1m"}),
    "asof": lambda app: (app.stream("customers"), {"how": "asof"}),
}


def shop(kind, partitions=1):
    app = App("shop")
    right, options = JOINS[kind](app)
    app.stream("sales").key("customer").join(right, **options).to("out")
    return app.simulate(partitions=partitions)


def sell(test, customers):
    for customer in customers:
        test.send("sales", {"customer": customer}, run=False)
    test.run()


@pytest.mark.slow
@pytest.mark.parametrize("kind", JOINS)
@pytest.mark.parametrize("ending", ["live", "until_end"])
def test_keys_in_two_spellings_are_reported_once_with_a_key_of_each_side(kind, ending):
    with shop(kind, partitions=2) as test:
        test.send("customers", {}, "17850.0")
        sell(test, [17850.0] * (MANY // 2))
        test.crash()
        sell(test, [17850.0] * (MANY // 2))
        if ending == "live":
            for _ in range(3):
                test.advance("1m")
        else:
            test.finish()
        (warning,) = test.warnings
    assert f"the join of sales with customers has matched none of {MANY} records" in warning
    assert 'A key of sales is "17850", and a key of customers is "17850.0"' in warning


@pytest.mark.slow
@pytest.mark.parametrize("kind", JOINS)
def test_one_match_in_any_task_and_any_run_is_enough(kind):
    with shop(kind, partitions=2) as test:
        test.send("customers", {}, "ann")
        sell(test, ["ann"])
        test.advance("10s")
        test.crash()
        sell(test, range(3 * MANY))
        test.finish()
        assert test.warnings == []


@pytest.mark.slow
def test_a_few_records_are_not_reported():
    with shop("table") as test:
        test.send("customers", {}, "ann")
        sell(test, range(MANY - 1))
        test.finish()
        assert test.warnings == []


@pytest.mark.slow
def test_records_whose_match_may_still_come_are_not_reported():
    with shop("stream") as test:
        test.send("customers", {}, "ann")
        sell(test, range(MANY))
        test.advance("30s")
        assert test.warnings == []


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["left table", "stream", "asof"])
def test_records_from_before_the_right_sides_first_record_are_not_reported(kind):
    with shop(kind) as test:
        sell(test, range(MANY))
        test.advance("2m")
        test.send("customers", {}, "ann")
        test.finish()
        assert test.warnings == []


def test_an_empty_table_that_holds_up_all_records_is_reported():
    with shop("table") as test:
        sell(test, range(MANY))
        test.finish()
        assert test.warnings[0].endswith("and the table customers is empty; the records wait until it has their keys")
