"""An app with a misspelt field on a real node: the finding, the correction and the retry."""

from support.patience import PATIENCE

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
