"""How long a deployment watches changed apps, and which findings fail it."""

import pytest

from zbroker.client.records import ClusterDescription, Finding
from zbroker.operations.deploy import trial, watch
from zbroker.operations.deploy.trial import AppState, Counts


@pytest.mark.parametrize(
    ("processed", "failed", "seconds"),
    [(100, 7, trial.QUIET_S), (101, 7, 0), (200, 8, 0), (101, 8, trial.DOUBT_S), (100, 8, trial.DOUBT_S)],
)
def test_the_watch_ends_when_the_changed_app_has_worked(processed, failed, seconds):
    other = {"other": AppState(True, {"s": Counts(0, 0)})}
    stopped = other | {"ovens": AppState(False, {"s": Counts(100, 7)})}
    now = other | {"ovens": AppState(True, {"s": Counts(processed, failed)})}
    assert trial.duration(trial.progress(stopped, now), has_uncounted=False) == seconds


def test_one_working_pipeline_does_not_vouch_for_another():
    assert trial.duration({"ovens": [Counts(50, 0), Counts(0, 0)]}, has_uncounted=False) == trial.QUIET_S


def test_an_older_finding_counts_only_for_an_app_that_fails_again_after_its_change():
    old, new = Finding("app_failing", "ovens", "", "", True), Finding("bridge_failing", "archive", "", "", True)
    before, now = (
        watch.Health(ClusterDescription("id", "plant", "a", 1, (), findings=found)) for found in [(old,), (old, new)]
    )
    assert watch.failing_parts(before, now) == [new]
    assert watch.failing_parts(before, now, ["ovens"]) == [old, new]


def test_an_app_whose_few_records_have_all_failed_is_named():
    done = {"typo": [trial.Counts(2, 2)], "idle": [trial.Counts()], "well": [trial.Counts(3, 1)]}
    assert trial.without_success(done) == ["typo"]
