"""Cells of a notebook that run again. The shell is a stand-in with the attributes that IPython sets for a run."""

import sys
from types import SimpleNamespace

import pytest
from streams.apps import values

from zbroker import InvalidApp
from zbroker.streams import App


@pytest.fixture
def run_cell(monkeypatch):
    shell = SimpleNamespace(execution_count=1, displayhook=SimpleNamespace(exec_result=None))
    monkeypatch.setitem(sys.modules, "IPython", SimpleNamespace(get_ipython=lambda: shell))
    namespace = {"app": App("app")}

    class Result:
        def __init__(self, cell):
            self.info = SimpleNamespace(cell_id=cell)

    def run(code, cell=None):
        shell.displayhook.exec_result = Result(cell)
        exec(code, namespace)
        return namespace["app"]

    return run


@pytest.mark.parametrize("cell", [None, "one"])
def test_a_cell_that_runs_again_replaces_its_pipeline(run_cell, cell):
    run_cell("app.stream('in').to('copy')", cell and "another")
    with pytest.raises(AttributeError):
        run_cell("app.stream('in').mapp(abs).to('out')", cell)
    run_cell("app.stream('in').map(lambda n: n + 1).to('out')", cell)
    app = run_cell("app.stream('in').map(lambda n: n + 2).to('out')", cell)
    with app.simulate() as test:
        test.send("in", 1)
        assert (values(test), values(test, "copy")) == ([3], [1])


def test_a_cell_replaces_its_pipeline_under_another_name_and_its_flaw(run_cell):
    code = "from zbroker.streams import count, tumbling\nminutes = app.stream('in').window(tumbling('1m'), {})\n"
    code += "minutes.aggregate(n=count()).filter(bool).to({!r})"
    app = run_cell(code.format("allowed_lateness='1h'", "out"), "one")
    with pytest.raises(InvalidApp, match="would give wrong results"):
        app.simulate()
    run_cell(code.format("late='late'", "results"), "one")
    assert [pipeline.name for pipeline in app.pipelines()] == ["results"]
    with app.simulate() as test:
        assert test.warnings == []


def test_one_name_twice_in_a_cell_or_in_two_cells_is_an_error(run_cell):
    with pytest.raises(InvalidApp, match="two pipelines named 'out'"):
        run_cell("app.stream('a').to('out'); app.stream('b').to('out')", "one")
    with pytest.raises(InvalidApp, match=r"two pipelines named 'out'.*run the cell with App"):
        run_cell("app.stream('b').to('out')", "two")
