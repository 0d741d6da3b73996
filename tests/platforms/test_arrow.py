"""Records as columns. `tox -e lowest` also runs the tests of Arrow with only that extra, which allows an older pyarrow."""

from __future__ import annotations

import pytest
from support.command_line import CommandLine

from zbroker.streams import App

pytestmark = pytest.mark.platforms("windows", "arm", "lowest")


def test_a_parquet_export(cli: CommandLine) -> None:
    from pyarrow.parquet import ParquetFile

    cli("topic create exported")
    cli("produce exported", stdin=b'{"celsius": 180, "oven": "a"}\n{"celsius": 183.5}\n')
    cli("consume exported --from earliest --until-end --parquet ovens.parquet")
    with ParquetFile("ovens.parquet") as file:
        assert file.read(["celsius", "oven"]).to_pydict() == {"celsius": [180, 183.5], "oven": ["a", None]}


def test_a_function_gets_and_returns_a_data_frame() -> None:
    """The frame is one of Polars if that is installed, and otherwise one of Arrow."""
    app = App("frames")

    @app.batches(app.stream("in"), to="out")
    def skip_first(frame):
        return frame.slice(1)

    simulation = app.simulate()
    for number in range(3):
        simulation.send("in", {"n": number}, run=False)
    simulation.run()
    assert [record.value for record in simulation.read("out")] == [{"n": 1}, {"n": 2}]
