"""An app with a misspelt field on a real node: the finding, the correction and the retry."""

import pytest
from support.patience import PATIENCE

from zbroker.errors import AppFailed
from zbroker.streams import App
from zbroker.testing.nodes import wait_for

PROGRAM = """
from zbroker.streams import App
app = App("app", on_error="bad")
numbers = app.stream("in", int)
numbers.to("all")

@app.each(numbers, to="out")
def alarms(value: int):
    if value % 10 == 0:
        yield value.FIELD
"""


def test_a_typo_in_a_rare_branch_is_a_finding_until_it_is_corrected_and_a_retry_makes_up_for_it(deployment):
    def findings():
        return [one for one in deployment.admin.cluster().findings if one.code == "app_failing"]

    deployment.create("in", "out", "all", "bad", partitions=2)
    deployment.write_program(PROGRAM.replace("FIELD", "reel_part"))
    deployment.send(range(50), keys=7)
    worker = deployment.start()
    (finding,) = wait_for(findings, PATIENCE, "the finding")
    assert "its pipeline alarms keeps raising an exception" in finding.sentence
    assert "no attribute 'reel_part', in alarms, program.py, line 10" in finding.sentence
    assert (finding.command, finding.unhealthy) == ("zbroker app retry app", True)
    deployment.wait_for_results(5, "bad")
    assert "has set 5 records aside meanwhile" in deployment.command("retry", "app", status=1)
    worker.terminate()
    worker.wait(PATIENCE)
    assert "is not running; start the corrected program" in deployment.command("retry", "app", status=1)

    deployment.write_program(PROGRAM.replace("FIELD", "real"))
    deployment.start()
    wait_for(lambda: not findings(), 30, "the finding's end")
    deployment.wait_for_workers(1)
    assert deployment.command("retry", "app") == "pipeline alarms: retried 5 records\n"
    assert deployment.command("retry", "app") == "app app has no records to retry\n"
    assert (deployment.values(), deployment.size("all")) == ([0, 10, 20, 30, 40], 50)


def test_a_malformed_record_stops_only_a_run_with_an_end_or_an_app_that_asks_for_it(deployment):
    def program(**options):
        app = App("app", **options)
        app.stream("in").alarm("bar", above=250).to("out")
        return app

    def findings():
        return [one for one in deployment.admin.cluster().findings if one.code == "app_failing"]

    deployment.create("in", "out")
    deployment.producer.send_many("in", [{"baar": 1}, {"bar": 300}], [b"p4", b"p1"]).result(PATIENCE)
    with pytest.raises(AppFailed, match="its key is 'p4'"):
        program().run(until_end=True)
    with pytest.raises(AppFailed, match="its key is 'p4'"):
        program(on_malformed="raise").run()
    with program().started():
        deployment.wait_for_results(1)
        (finding,) = wait_for(findings, PATIENCE, "the finding")
        assert "malformed records, most recently with the key 'p4'" in finding.sentence
        assert not finding.unhealthy
        assert deployment.values("_streams.app.errors") == [{"baar": 1}]
        deployment.send(range(5))
        wait_for(lambda: findings()[0].unhealthy, PATIENCE, "the finding that most records fail")
    deployment.admin.delete_app("app")
    assert [topic.name for topic in deployment.admin.topics()] == ["in", "out"]
