"""An app that a release has stopped with open windows, and records on their way between tasks."""

import pickle

import pytest
from released.programs import open_windows
from released.releases import SECOND

THIRD = "b834392"


@pytest.mark.slow
@pytest.mark.parametrize("commit", [SECOND, THIRD])
def test_it_goes_on_with_the_same_results(install, commit, tmp_path):
    install(commit).python(open_windows.__file__, tmp_path / "stopped")
    topics, expected = pickle.loads((tmp_path / "stopped").read_bytes())
    with open_windows.simulate() as test:
        open_windows.load(test, topics)
        assert open_windows.go_on(test) == expected
        assert test.state("pairs")["a", 1.0] == expected[0]["pairs"]['["a",1.0]', None]
    assert expected[0]["running"]["a", None]["kinds"] > 100
    assert all("a float such as 1.0" in line for line in test.warnings)
    assert test.warnings
