"""The runner of Celery's integration tests accepts only the failures that it lists."""

from __future__ import annotations

import json

import pytest
from celery_suite import run


@pytest.mark.parametrize(
    ("outcome", "listed", "is_good"),
    [
        ("passed", False, True),
        ("failed", True, True),
        ("failed", False, False),
        ("passed", True, False),
        ("did not end", False, False),
        ("did not end", True, False),
    ],
)
@pytest.mark.parametrize("repeated", [False, True])
def test_only_expected_outcomes_are_good(outcome, listed, is_good, repeated):
    assert (run.judge(outcome, listed=listed, repeated=repeated) in run.GOOD) == is_good


def test_a_failed_subtest_fails_its_test_and_a_passed_one_does_not_pass_it(tmp_path):
    notes = [("a", "passed"), ("a", "failed"), ("a", "passed"), ("a", "ended")]
    notes += [("b", "passed"), ("b", "ended"), ("killed", "passed")]
    path = tmp_path / "shard.jsonl"
    path.write_text("\n".join(json.dumps([run.FOLDER + test, outcome, 0]) for test, outcome in notes))
    assert run.read_outcomes(path) == {"a": "failed", "b": "passed"}
