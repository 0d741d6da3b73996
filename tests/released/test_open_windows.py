"""An app that a release has stopped with open windows, or with records between stages, keeps its results."""

import json

import pytest
from released.programs import open_windows
from released.programs.write_state import window_results
from released.releases import EIGHTH, FIFTH, FOURTH, NINTH, SECOND, SEVENTH, SIXTH, TENTH, THIRD
from released.stored import extract, resumed_node

pytestmark = [pytest.mark.slow, pytest.mark.keyless(reason="about stored state")]


@pytest.mark.parametrize("commit", [SECOND, THIRD, FOURTH, FIFTH, SIXTH, SEVENTH, EIGHTH, NINTH, TENTH])
@pytest.mark.long_cases(FOURTH, FIFTH, SIXTH, SEVENTH, EIGHTH, NINTH, TENTH)
def test_an_app_goes_on_with_the_same_results(commit, tmp_path):
    kept = json.loads((extract("windows", commit, tmp_path) / "kept.json").read_text())
    expected = kept["results"]
    with resumed_node(tmp_path) as node:
        for name in kept["apps"]:
            for output, so_far in window_results(node.servers, name, expected).items():
                assert 0 < len(so_far) < len(expected[output]), output
            state, grace = ("no-local-copy", "3s") if name.endswith("raised") else ("state", "1s")
            open_windows.main(node.servers, tmp_path / state, name, grace, "--until-end")
            assert window_results(node.servers, name, expected) == expected, name
