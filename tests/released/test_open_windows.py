"""An app that a release has stopped with open windows, or with records between stages, keeps its results."""

import json
import random

import pytest
from released.programs import open_windows
from released.programs.shop import records
from released.releases import EIGHTH, FIFTH, FOURTH, NINTH, SECOND, SEVENTH, SIXTH, TENTH, THIRD

from zbroker import Admin, Producer

pytestmark = [pytest.mark.slow, pytest.mark.keyless(reason="about stored state")]
BEGIN = 1_767_225_600_000


@pytest.mark.parametrize(
    ("commit", "version"),
    [
        (SECOND, "0_1"),
        (THIRD, "0_4"),
        pytest.param(FOURTH, "0_4_and_later", marks=pytest.mark.long),
        pytest.param(FIFTH, "0_7", marks=pytest.mark.long),
        pytest.param(SIXTH, "0_9", marks=pytest.mark.long),
        pytest.param(SEVENTH, "0_13", marks=pytest.mark.long),
        pytest.param(EIGHTH, "0_14", marks=pytest.mark.long),
        pytest.param(NINTH, "0_16", marks=pytest.mark.long),
        pytest.param(TENTH, "0_17", marks=pytest.mark.long),
    ],
)
@pytest.mark.long_cases("450fbdc-*")
def test_an_app_goes_on_with_the_same_results(install, commit, version, node, tmp_path):
    old, rng = install(commit), random.Random(0)
    same, raised, whole = (f"{version}-{name}" for name in ("same", "raised", "whole"))
    grace = {same: "1s", whole: "1s"}
    continued = {same: "state"}
    if commit == SECOND:
        grace[raised] = "3s"
        continued[raised] = "no-local-copy"
    outputs = open_windows.OUTPUTS + (open_windows.OUTPUTS_OF_0_4 if commit != SECOND else ())
    with Admin(node.servers) as admin:
        admin.create_topic("readings", retention="forever")
        for name in grace:
            for output in outputs:
                admin.create_topic(f"{name}-{output}", retention="forever")

    def send(numbers):
        with Producer(node.servers, serializer="json") as producer:
            for number in numbers:
                reading = {"number": number, "sensor": f"s{rng.randrange(6)}", "celsius": rng.randrange(9)}
                producer.send("readings", reading, timestamp=BEGIN + number * 700)

    def results(name):
        return {
            output: sorted(
                json.dumps([one.key.decode(), one.timestamp, json.loads(one.value)], sort_keys=True)
                for one in records(node.servers, f"{name}-{output}")
            )
            for output in outputs
        }

    send(range(80))
    for name in continued:
        old.python(open_windows.__file__, node.servers, tmp_path / "state", name, "1s")
    so_far = results(same)
    send(range(80, 160))
    old.python(open_windows.__file__, node.servers, tmp_path / "state", same, "1s", "--senders")
    assert results(same) == so_far
    old.python(open_windows.__file__, node.servers, tmp_path / "state", whole, "1s", "--until-end")
    expected = results(whole)
    for output in outputs:
        assert 0 < len(so_far[output]) < len(expected[output]), output
    for name, state in continued.items():
        open_windows.main(node.servers, tmp_path / state, name, grace[name], "--until-end")
        assert results(name) == expected, name
