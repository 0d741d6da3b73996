"""The changelog gives each version a date and a commit, and the manual installs the newest of these commits."""

import re
import subprocess
from datetime import date

from support.tools import missing, need
from support.tree import ROOT

import zbroker

CHANGELOG = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
HEADING = re.compile(r"## (?P<version>[\d.]+) \((?P<date>[\d-]+)(?:, (?P<commit>\w{8}))?\)")


def releases():
    headings = re.findall(r"(?m)^## .*", CHANGELOG)
    assert [heading for heading in headings if not HEADING.fullmatch(heading)] == []
    return [HEADING.fullmatch(heading) for heading in headings]


def test_each_version_has_a_date_and_all_but_the_newest_have_a_commit():
    newest, *older = releases()
    assert newest["version"] == zbroker.__version__
    assert [release["version"] for release in older if not release["commit"]] == []
    dates = [date.fromisoformat(release["date"]) for release in releases()]
    assert dates == sorted(dates, reverse=True)


def test_corrected_results_come_first():
    for section in CHANGELOG.split("\n## "):
        assert "Corrected results" not in re.findall(r"(?m)^### (.*)", section)[1:]


def test_an_upgrade_begins_with_the_changelog():
    guide = (ROOT / "docs/guides/upgrading.md").read_text(encoding="utf-8")
    assert "CHANGELOG.md" in re.search(r"(?m)^1\. .*", guide)[0]


def test_the_guide_pins_the_newest_commit():
    newest = next(release["commit"] for release in releases() if release["commit"])
    guide = (ROOT / "docs/guides/install-from-git.md").read_text(encoding="utf-8")
    assert set(re.findall(r"\.git@([0-9a-f]{7,})", guide)) == {newest}


def test_the_documented_command_tags_the_commit_of_each_version(tmp_path):
    def output(command):
        return subprocess.check_output(command, shell=True, cwd=tmp_path, text=True)

    if subprocess.run(
        [need("git"), "clone", "-q", "--shared", "--no-checkout", "--no-tags", ROOT, tmp_path]
    ).returncode:
        missing("the project is no git repository")
    (tmp_path / "CHANGELOG.md").write_text(CHANGELOG, encoding="utf-8")
    (command,) = re.findall(r"(?m)^ *(sed .* git tag.*)", (ROOT / "CONTRIBUTING.md").read_text(encoding="utf-8"))
    output(command)
    output(command)  # the next release repeats it
    tags = output("git tag").split()
    assert set(tags) == {f"v{release['version']}" for release in releases() if release["commit"]}
    for tag in tags:
        assert f'__version__ = "{tag[1:]}"' in output(f"git show {tag}:zbroker/version.py")
