"""The site builds without a warning, loads nothing from other hosts, and has every public name and flag."""

from __future__ import annotations

import html
import importlib
import inspect
import json
import re
import subprocess
import sys
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

import pytest
from docs.test_vocabulary import commands, public_names
from support.tools import missing

import zbroker

ROOT = Path(__file__).parents[2]
NOT_LISTED = {
    "--help", "--for-node", "--only-services", "--socket", "--stop-with-stdin", "--tls-socket", "--worker-number",
}  # fmt: skip
"""Every command has the first flag. The others are hidden: zbroker passes them to its own child processes."""

pytestmark = [pytest.mark.slow, pytest.mark.tools, pytest.mark.timeout(600)]


def members(kind: type) -> Iterator[str]:
    """Yields the public methods, properties and fields that a class defines or inherits from zbroker's classes."""
    for base in kind.__mro__:
        if base.__module__.startswith("zbroker"):
            names = (*vars(base), *inspect.get_annotations(base))
            yield from (name for name in names if not name.startswith("_"))


def expected_anchors() -> Iterator[str]:
    for module, names in public_names().items():
        for name in names:
            yield f"{module}.{name}"
            thing = getattr(importlib.import_module(module), name)
            # Exceptions share their members, which are documented once.
            is_subclass_of_error = thing is not zbroker.ZBrokerError and zbroker.ZBrokerError in getattr(
                thing, "__mro__", ()
            )
            if isinstance(thing, type) and not is_subclass_of_error:
                yield from (f"{module}.{name}.{member}" for member in members(thing))


def sections(site: Path, folder: str) -> dict[str, str]:
    """Returns the text under each heading of a folder's pages, by the heading's anchor."""
    found = {}
    for page in (site / folder).glob("*.html"):
        for anchor, body in re.findall(r'<h\d id="([^"]+)"(.*?)(?=<h\d |</article>)', page.read_text("utf-8"), re.S):
            found[anchor] = html.unescape(re.sub(r"<[^>]*>", "", body))
    return found


def check_api(site: Path) -> None:
    documented = sections(site, "api")
    assert sorted(set(expected_anchors()) - set(documented)) == []
    assert "67108864" in documented["zbroker.Producer"].replace("_", "")
    assert [name for name, text in documented.items() if "BUFFER_BYTES" in text] == []
    assert next(name for name in documented if name.startswith("zbroker.Consumer.")) == "zbroker.Consumer.poll"
    awaited = documented["zbroker.AsyncAdmin.create_topic"]
    assert "async" in awaited
    assert [name for name in inspect.signature(zbroker.Admin.create_topic).parameters if name not in awaited] == [
        "self"
    ]


def check_commands(site: Path) -> None:
    documented = sections(site, "commands")
    absent = []
    for words, flags in commands():
        text = documented["-".join(("zbroker", *words))]
        shown = set(re.findall(r"--?[\w-]+", text))
        absent += [(words, flag) for flag in flags - shown - NOT_LISTED if flag.startswith("-")]
    assert absent == []


def check_search(site: Path) -> None:
    index = json.loads((site / "search.json").read_text("utf-8"))
    places = {entry["location"] for entry in index["items"]}
    assert {"tutorial.html#kill-a-node", "api/consumer.html#zbroker.Consumer.resume", "commands/produce.html"} <= places


def check_nothing_is_loaded_from_elsewhere(site: Path) -> None:
    remote = re.compile(r'<(?:script|link|img|source)\b[^>]*="(?:https?:)?//[^>]*>')
    assert [tag for page in site.rglob("*.html") for tag in remote.findall(page.read_text("utf-8"))] == []


# One test, because each of pytest's workers would build the site for a shared fixture.
@pytest.mark.long
def test_the_site_builds_strictly_and_its_reference_is_complete(tmp_path: Path) -> None:
    if find_spec("zensical") is None:
        missing("the extra `docs`")
    command = [sys.executable, "docs/site_build.py", str(tmp_path)]
    built = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert built.returncode == 0, built.stderr
    check_api(tmp_path)
    check_commands(tmp_path)
    check_search(tmp_path)
    check_nothing_is_loaded_from_elsewhere(tmp_path)
