"""Records as columns. `tox -e lowest` repeats these with only the extra `arrow`, which allows an older pyarrow."""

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


@pytest.mark.parametrize("frames", ["arrow", "polars"])
def test_a_function_gets_and_returns_a_data_frame(frames: str) -> None:
    app = App("frames")

    @app.batches(app.stream("in"), to="out", frames=frames)
    def one_column(frame):
        return frame.select(["n"])

    simulation = app.simulate()
    for number in range(3):
        simulation.send("in", {"n": number, "other": "x"}, run=False)
    simulation.run()
    assert [record.value for record in simulation.read("out")] == [{"n": 0}, {"n": 1}, {"n": 2}]
