"""`zbroker query --plot`."""

from __future__ import annotations

import math

import duckdb
import pytest

from zbroker import InvalidRequest
from zbroker.cli.query_results.query_plot import read_chart, with_gaps
from zbroker.cli.root import cli


@pytest.mark.parametrize(
    ("xs", "gaps"),
    [([2, 1, 1, 3, 21, 22], [12]), ([0, 1, 99], [50]), ([5], []), ([*range(20), *range(20, 900, 60)], [])],
)
def test_a_line_ends_at_a_gap_but_not_at_a_slower_rate(xs, gaps):
    assert [x for x, y in with_gaps([(x, 1) for x in xs]) if math.isnan(y)] == gaps


def test_each_numeric_column_and_key_has_a_line():
    notes = []
    with duckdb.connect() as connection:
        rows = "from (values (1, 'a', 2, null), (3, null, 4, 5), (null, 'a', 6, null)) t(x, k, c, d)"
        chart = read_chart(connection.sql(rows), notes.append)
        assert chart.panels == [("c", {"a": [(1, 2)], "NULL": [(3, 4)]}), ("d", {"NULL": [(3, 5)]})]
        assert "1 point" in notes[0]
        hours = connection.sql("select unnest([time '10:00', time '02:00']), 1")
        assert read_chart(hours, notes.append).categories == ["02:00:00", "10:00:00"]
        for sql, cause in (
            ("select date '9999-12-31', 1", "1,000 years"),
            ("select 1, '2'", "numeric columns"),
            ("select 1, 2 where false", "no numbers"),
            ("select 1, 2, range::varchar from range(31)", "30 keys"),
        ):
            with pytest.raises(InvalidRequest, match=cause):
                read_chart(connection.sql(sql), notes.append)


@pytest.mark.slow
def test_labels_stay_text(servers, tmp_path):
    pytest.importorskip("matplotlib")
    path = tmp_path / "plot.svg"
    sql = r"""select date '2026-03-31' as day, unnest(['$x$', '_hidden']), 1 as "$\bad$" """
    with pytest.raises(SystemExit, match="0"):
        cli.main(["query", sql, "--plot", str(path), "--servers", servers])
    for label in ("day, from 2026-03-31 00:00", "$x$", "_hidden", r"$\bad$"):
        assert f">{label}</text>" in path.read_text()
