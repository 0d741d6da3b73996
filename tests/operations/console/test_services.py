"""The page of services, with markup in a service's output."""

import pytest
from operations.console.visitors import CUT_OFF, HOSTILE, SCREENSHOTS
from services.plant_files import python, set_services

from zbroker.testing.nodes import NodeProcess

pytestmark = pytest.mark.slow

IMAGE, _ = HOSTILE


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    node = NodeProcess(tmp_path_factory.mktemp("node"))
    services = {
        "camera": python(f"import sys; print('opening the camera'); sys.exit({IMAGE!r})"),
        "nightly": python("print('saved')", schedule="@yearly"),
        "scale": python("import time; time.sleep(600)"),
    }
    set_services(node, services)
    try:
        yield node.start().servers
    finally:
        node.kill()


def test_a_person_reads_why_a_service_fails_and_runs_another(person, console):
    def look(name):
        for width in (360, 1360):
            person.page.set_viewport_size({"width": width, "height": 800})
            assert person.page.evaluate(CUT_OFF) == []
            person.page.screenshot(path=SCREENSHOTS / f"{name}-{width}.png", full_page=True)

    person.page.goto(console.link().replace("/#", "/services#"))
    person.sees("cameranode1failing", "tbody")
    person.press("Run now")
    person.sees("Start nightly on node1?", "dialog")
    person.press("Run now")
    person.sees("ended with status 0", "tbody")
    look("services")
    person.follow("camera")
    person.sees(f"opening the camera\n{IMAGE}", "pre")
    look("service")
    person.press("Stop")
    person.sees("Stop camera on all nodes?", "dialog")
    person.press("Stop")
    person.sees("cameranode1stopped", "tbody")
    look("service-stopped")
    person.press("Start")
    person.sees("Let camera run again", "dialog")
    person.press("Start")
    person.sees("cameranode1failing", "tbody")
