"""What a plot keeps of its records. No node is needed."""

import json
import random
from statistics import fmean

import pytest

from zbroker.client.records import Record
from zbroker.errors import InvalidRequest
from zbroker.operations.console.plot import BUCKETS, LINES_MAX, Choices, Plot, PlotQuery, choices_in, with_defaults

NOW = 1_700_000_000_000


def record(time, value, key=b"k"):
    return Record("t", 0, 0, time, key, value if isinstance(value, bytes) else json.dumps(value).encode(), ())


class Page:
    """Applies updates as the browser does."""

    def __init__(self, plot):
        self.plot, self.lines = plot, {}

    def look(self):
        self.update = update = self.plot.take()
        before, self.lines = {} if update["fresh"] else self.lines, {}
        for line in update["lines"]:
            buckets = before.get(line["label"], {}) | {one[0] // update["width"]: one for one in line["buckets"]}
            self.lines[line["label"]] = buckets
        return {
            label: {tuple(point) for one in buckets.values() for point in (one[:2], one[2:])}
            for label, buckets in self.lines.items()
        }


@pytest.mark.parametrize("period", ["all", "1h", f"{NOW - 3_600_000}-{NOW}"])
def test_each_bucket_has_its_lowest_and_highest_record_in_whatever_order_they_come(period):
    chance, page = random.Random(7), Page(Plot(PlotQuery("c", period=period), NOW))
    points = [(chance.choice("ab"), NOW - chance.randrange(10 + 400 * n), chance.gauss(0, 9)) for n in range(9000)]
    for at in range(0, len(points), 900):
        page.plot.add([record(time, {"c": value}, key.encode()) for key, time, value in points[at : at + 900]])
        shown = page.look()
    buckets = {}
    for key, time, value in points:
        buckets.setdefault((key, time // page.update["width"]), []).append((value, time))
    extremes = [(key, pick(found)[::-1]) for (key, _), found in buckets.items() for pick in (min, max)]
    assert shown == {key: {point for own, point in extremes if own == key} for key in "ab"}
    assert BUCKETS / 2 < len(page.lines["a"]) + 100 <= BUCKETS + 101
    assert page.update["counts"]["plotted"] == len(points)
    for line in page.update["lines"]:
        assert line["mean"] == pytest.approx(fmean(value for key, _, value in points if key == line["label"]))
    assert [line["buckets"] for line in page.plot.take()["lines"]] == [[], []]


def test_keys_past_the_limit_share_a_line_that_keeps_their_peak():
    plot = Plot(PlotQuery("value", period="all"), NOW)
    plot.add([record(NOW, 999 if n == 700 else 1, b"%d" % n * 200) for n in range(1000)])
    *own, others = plot.take()["lines"]
    assert (len(own), others["others"], others["buckets"]) == (LINES_MAX, True, [[NOW, 1, NOW, 999]])
    assert {len(line["label"]) for line in own} == {101}


def test_a_moving_period_forgets_what_has_left_it():
    plot = Plot(PlotQuery("value", period="5m"), NOW)
    for now in range(NOW, NOW + 3_000_000, 20_000):
        plot.move_to(now)
        plot.add([record(now, 1, b"%d" % (now // 600_000))])
    assert [len(line["buckets"]) for line in plot.take()["lines"]] == [6, 10]


def test_the_mean_is_that_of_the_records_that_are_still_in_the_period():
    plot = Plot(PlotQuery("value", period="5m"), NOW)
    plot.add([record(NOW - 200_000, 100), record(NOW, 1), record(NOW, 1), record(NOW, 7)])
    plot.move_to(NOW + 200_000)
    assert plot.take()["lines"][0]["mean"] == 3


def test_records_that_cannot_be_plotted_are_counted():
    page = Page(Plot(PlotQuery("c", period="1h"), NOW))
    values = [{"c": "21.5"}, {"c": True}, {"c": "hot"}, {"c": float("nan")}, {"c": 10**400}, {"d": 1}, b"\xff"]
    page.plot.add([*(record(NOW, value) for value in values), record(NOW + 10**7, {"c": 1}), record(0, {"c": 1})])
    assert page.look() == {"k": {(NOW, 1), (NOW, 21.5)}}
    assert page.update["counts"] == {"plotted": 2, "without_number": 5, "ahead": 1, "without_time": 0}


def test_time_and_line_can_come_from_fields():
    page = Page(Plot(PlotQuery("c", by="oven", time="at", period="all"), 0))
    values = [{"c": 1, "oven": 7, "at": NOW // 1000}, {"c": 2, "at": "2023-11-14T22:13:20Z"}, {"c": 3, "at": "soon"}]
    page.plot.add([record(5, value) for value in values])
    assert page.look() == {"7": {(NOW, 1)}, None: {(NOW, 2)}}
    assert (page.update["counts"]["without_time"], page.plot.first_timestamp) == (1, None)


def test_without_a_choice_a_measurement_is_plotted_for_a_period_that_has_records():
    choices = choices_in(
        [record(0, {"n": 1, "at": NOW, "oven": "a", "air": {"c": 20}}), record(0, {"air": {"c": 0.5}})]
    )
    assert choices == Choices(["air.c", "n"], ["at"], ["oven", "n"], ["oven"])
    assert with_defaults(PlotQuery(), choices, NOW - 5000, NOW) == PlotQuery("air.c", period="1h")
    assert with_defaults(PlotQuery(), choices, NOW - 10**7, NOW).period == "all"


@pytest.mark.parametrize("period", ["0m", "soon", "5-5", "9" * 30 + "d"])
def test_a_malformed_period_is_refused(period):
    with pytest.raises(InvalidRequest, match="period: "):
        Plot(PlotQuery("c", period=period), NOW)


def result(offset, row, time, value, *headers):
    headers = (("zbroker.row", b"%d" % row), *headers)
    return Record("t", 0, offset, time, b"ab"[row % 2 :], b'{"c": %r}' % value, headers)


@pytest.mark.parametrize("pieces", [[[0, 1, 2, 3]], [[0], [1], [2], [3]], [[3], [2], [0, 1]]])
def test_a_tables_plot_has_neither_earlier_updates_nor_withdrawn_rows(pieces):
    def of_table(row, replaces):
        return ("zbroker.row", row), ("zbroker.replaces", replaces), ("zbroker.table", b"keys")

    contents = [(b"a", b'{"c": 1}', ()), (b"b", b'{"c": 2}', ())]
    contents += [(b"a", b'{"c": 3}', of_table(b"1", b"")), (b"b", None, of_table(b"2", b"2"))]
    records = [Record("t", 0, at, NOW - 9000 * at, *content) for at, content in enumerate(contents)]
    plot = Plot(PlotQuery("c", period="1h"), NOW, records[-1:])
    for piece in pieces:
        plot.add([records[at] for at in piece])
    shown = plot.take()
    assert [(line["label"], line["mean"]) for line in shown["lines"]] == [("a", 3)]
    assert shown["counts"] == {"plotted": 1}


@pytest.mark.parametrize("pieces", [[[0, 1, 2, 3, 4, 5]], [[0, 1, 2], [3, 4, 5]], [[5], [4], [3], [0, 1, 2]]])
def test_removed_rows_leave_the_plot_in_any_order_of_reading(pieces):
    rows = [(0, b""), (2, b""), (4, b""), (6, b"0"), (8, b"6"), (2, b"2")]
    records = [result(at, row, NOW - 9000 * row, row, ("zbroker.replaces", ids)) for at, (row, ids) in enumerate(rows)]
    page, plain = (Page(Plot(PlotQuery("c", period="1h"), NOW)) for _ in range(2))
    for piece in pieces:
        page.plot.add([records[at] for at in piece])
        shown = page.look()
    plain.plot.add([record(one.timestamp, one.value, one.key) for one in (records[2], records[4])])
    assert shown == plain.look()


@pytest.mark.parametrize("period", ["all", "1h"])
def test_a_plot_with_corrections_equals_the_plot_of_the_newest_versions(period):
    def matching(records):
        return [one for one in records if json.loads(one.value)["c"] < 9]

    chance, page = random.Random(7), Page(Plot(PlotQuery("c", period=period), NOW))
    newest = {}
    for first in range(0, 3000, 100):
        records = [record(NOW - chance.randrange(1000 * first + 1), {"c": chance.gauss(0, 9)}, b"b")]
        newest[-first - 1] = records[0]
        for offset in range(first, first + 100):
            row = chance.randrange(1 + offset // 3)
            newest[row] = result(offset, row, NOW - 3000 * row, chance.gauss(0, 9))
            records.append(newest[row])
        page.plot.add(records, matching=matching)
        shown = page.look()
    plain = Page(Plot(PlotQuery("c", period=period), NOW))
    plain.plot.add([record(one.timestamp, one.value, one.key) for one in matching(newest.values())])
    assert shown == plain.look()
    assert page.update["counts"] == plain.update["counts"]
    for field in ("mean", "last"):
        found, wanted = ({line["label"]: line[field] for line in one.update["lines"]} for one in (page, plain))
        assert [found[label] for label in wanted] == [pytest.approx(value) for value in wanted.values()]


def test_results_beyond_the_limit_stay_in_the_plot(monkeypatch):
    monkeypatch.setattr("zbroker.operations.console.plot.ROWS_MAX", 2)
    page = Page(Plot(PlotQuery("c", period="1h"), NOW))
    for offset, row in enumerate((0, 2, 4, 6, 6)):
        page.plot.add([result(offset, row, NOW - 60_000 * row, offset)])
    assert sorted(value for _, value in page.look()["ab"]) == [0, 1, 2, 4]


@pytest.mark.parametrize(
    ("values", "numbers", "lines"),
    [
        ([{"q": [1.5, 0.5]}, {"q": []}], ["q.0", "q.1"], {None: 1.5}),
        ([{"arms": [{"x": 0.5}], "volts": 23.5}], ["volts", "arms.0.x"], {None: 23.5}),
        ([[0.5] * 1000], [f"value.{index}" for index in range(12)], {None: 0.5}),
        ([b"ch1 384.2", b"ch2 7.5\r\n"], ["value"], {"ch1": 384.2, "ch2": 7.5}),
        ([b'lab/imu {"x": 0.5}'], ["x"], {"lab/imu": 0.5}),
        ([b"cryo,4.2,1e-6"], ["value.0", "value.1"], {"cryo": 4.2}),
        ([b"21.5 \xb0C"], ["value.0"], {None: 21.5}),
        ([b"21.5", b"error 5"], ["value"], {None: 21.5, "error": 5}),
        ([b"21,5", b'{"cut": 1', b"\x01\x02 5 \x03", b"on"], [], {}),
    ],
)
def test_lists_and_lines_of_text_are_plotted(values, numbers, lines):
    records = [record(NOW, value, None) for value in values]
    choices = choices_in(records)
    assert choices.numbers == numbers
    plot = Plot(with_defaults(PlotQuery(), choices, NOW, NOW), NOW)
    plot.add(records)
    assert {line["label"]: line["mean"] for line in plot.take()["lines"]} == lines


@pytest.mark.parametrize("size", [1, 2, 9])
@pytest.mark.parametrize(("kind", "means"), [(b"keys", {"a": 2, "b": 7}), (b"windows", {"a": 2, "b": 6, "c": 9})])
def test_a_tables_records_and_tombstones_change_only_the_lines_of_their_keys(size, kind, means):
    contents = [(b"a", 1), (b"a", 3), (b"b", 0), (b"b", 4), (b"b", 6), (b"b", 8), (b"c", 9), (b"c", None)]
    records = []
    for at, (key, n) in enumerate(contents):
        headers = (("zbroker.row", key), ("zbroker.replaces", b""), ("zbroker.table", kind)) if n in (6, 9) else ()
        records.append(Record("t", 0, at, NOW - 9000 * (at < 4), key, None if n is None else b'{"c": %d}' % n, headers))
    plot = Plot(PlotQuery("c", period="1h"), NOW, records[-2:])
    for at in range(0, len(records), size):
        plot.add(records[at : at + size])
    assert {line["label"]: line["mean"] for line in plot.take()["lines"]} == means


def test_equal_numbers_name_the_same_line():
    page = Page(Plot(PlotQuery("c", by="oven", period="all"), 0))
    page.plot.add([record(NOW, {"c": 1, "oven": oven}) for oven in (7, 7.0, "8.0")])
    assert set(page.look()) == {"7", "8.0"}
