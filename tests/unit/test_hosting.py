"""The hosted CI runs every part that the scripts know, and the form for bugs asks for what the manual asks for."""

import re

import pytest
import yaml
from support.tree import ROOT


def load(name):
    return yaml.safe_load((ROOT / ".github" / name).read_text(encoding="utf-8"))


@pytest.mark.parametrize("script", ["run", "long"])
def test_the_workflow_has_a_job_for_each_part(script):
    (parts,) = re.findall(r'check_parts "([^"]+)"', (ROOT / ".ci" / script).read_text(encoding="utf-8"))
    job = load("workflows/ci.yml")["jobs"][script]
    assert job["strategy"]["matrix"]["part"] == parts.split()
    assert job["steps"][-1]["run"] == f".ci/{script} ${{{{ matrix.part }}}}"


def test_the_form_for_bugs_requires_the_version_and_the_status():
    fields = [one for one in load("ISSUE_TEMPLATE/bug.yml")["body"] if one.get("validations", {}).get("required")]
    asked = " ".join(one["attributes"]["description"] for one in fields)
    assert set(re.findall("`(zbroker [^`]+)`", asked)) == {"zbroker --version", "zbroker cluster status"}
