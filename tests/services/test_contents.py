"""Machines whose programs or variables differ, and copies that run an older content."""

import json
import os
import signal
from contextlib import closing
from types import SimpleNamespace

import psutil
import pytest
from support.patience import PATIENCE

from zbroker.base.working_folder import working_folder
from zbroker.core.metadata.health.service_checks import ServiceFacts, services_differ
from zbroker.node import config
from zbroker.node.services import contents, process, references
from zbroker.node.services.fingerprints import PROGRAM, fingerprints
from zbroker.node.services.supervisor import Supervisor
from zbroker.protocol.peer_messages import DeclaredService
from zbroker.testing.nodes import wait_for

X86 = "\x7fELF\2\1" + "\0" * 12 + "\x3e\0"
ARM = "\x7fELF\1\1" + "\0" * 12 + "\x28\0"
FILES = {
    "ovens.py": "import json\nfrom lib import rules\n",
    "lib/rules.py": "from .limits import HOT\nimport ovens\n",
    "lib/limits.py": "HOT = 240\n",
    "camera": X86,
    "start": '#!/bin/sh\n# not b.py\nexec python3 "$HERE/ovens.py" >> ./out.log\n',
    "bare": "import importlib, sys\nsys.path.append('lib')\nimportlib.import_module('limits')\n",
    "steps": "python3 -m ovens > b.js\n",
    "lib/__main__.py": "import limits\n",
    "tool": "#!/hall/bin/python3\n",
    "db.env": "HOST=a\nPASSWORD=b\n",
}
WITH_VARIABLES = {"command": ["sleep", "600"], "env_file": "db.env"}


def machine(folder, entry, files):
    (folder / "lib").mkdir(parents=True)
    for name, text in files.items():
        if text is not None:
            (folder / name).write_text(text)
    (folder / "link.py").symlink_to("lib/__main__.py")
    cluster = {"name": "plant", "nodes": {"hall": "127.0.0.1:5550"}, "services": {"ovens": entry}}
    return config.loads(json.dumps({"node": "hall", "data": ".", "cluster": cluster}), folder / "node.yaml")


def sentences(digests=("", "", ""), **facts):
    nodes = ["hall", "store", "older"]
    entries = [[DeclaredService(name="ovens", nodes=nodes, is_shared=True, digest=digest)] for digest in digests]
    services = ServiceFacts(files=dict(zip(nodes, entries, strict=True)), **facts)
    return "".join(
        problem.sentence for problem in services_differ(SimpleNamespace(services=services, is_deployed=False))
    )


@pytest.mark.parametrize(
    ("entry", "change", "part"),
    [
        ({"zbroker": "app run ovens.py:app"}, {"ovens.py": "pass"}, "program"),
        ({"zbroker": "app run --workers 2 ovens:app"}, {"lib/limits.py": "HOT = 200"}, "program"),
        ({"zbroker": "app run ovens"}, {"ovens.py": None}, "program"),
        ({"zbroker": "work --queue q -- ./camera"}, {"camera": None}, "program"),
        ({"zbroker": "bridge --config=b.yaml"}, {"b.yaml": "a: 1"}, "program"),
        ({"command": ["python3", "-m", "lib.rules"]}, {"lib/limits.py": "("}, "program"),
        ({"command": ["sh", "-c", "python3 ovens.py; true"]}, {"ovens.py": ""}, "program"),
        ({"command": ["./camera"]}, {"camera": X86 + "2"}, "program"),
        ({"command": ["./start"]}, {"lib/limits.py": "HOT = 200"}, "program"),
        ({"command": ["./start"]}, {"out.log": "started", "b.py": ""}, None),
        *(
            (entry, {"lib/limits.py": "HOT = 200"}, "program")
            for entry in (
                {"command": "python3 -c 'import time, ovens'"},
                {"command": "python3 -u bare"},
                {"command": "python3 lib"},
                {"command": "python3 link.py"},
                {"command": "python3 -m limits", "env": {"PYTHONPATH": "lib"}},
                {"command": "sh steps"},
                {"command": "bash -ec 'cd lib && python3 limits.py'"},
            )
        ),
        ({"command": "sh steps"}, {"b.js": "1"}, None),
        ({"command": "sh -c 'date > b.js'"}, {"b.js": "1"}, None),
        ({"command": ["./camera"]}, {"camera": ARM}, None),
        ({"command": ["./tool"]}, {"tool": "#!/store/bin/python3\n"}, None),
        ({"command": ["lib/python3", "ovens.py", "out.yaml"]}, {"lib/python3": X86, "out.yaml": "", "b.py": ""}, None),
        (WITH_VARIABLES, {"db.env": "HOST=a\nPASSWORD=c\n"}, "env_file"),
        (WITH_VARIABLES, {"db.env": None}, "env_file"),
        (WITH_VARIABLES, {"db.env": "# new\r\nPASSWORD=b\r\n\r\nHOST=a"}, None),
        (WITH_VARIABLES, {"db.env": "\ufeffHOST=a\r\nPASSWORD=b"}, None),
    ],
)
def test_what_counts_as_a_difference(tmp_path, entry, change, part):
    found = {"older": {}}
    for node, files in (("hall", FILES), ("store", FILES | change)):
        (service,) = machine(tmp_path / node, entry, files).services
        found[node] = {"ovens": fingerprints("ovens", service.folder, references.of_service(service), service.env_file)}
    sentence = sentences(contents=found)
    if part is None:
        assert sentence == ""
    else:
        assert sentence.startswith(f"the {part} of the service ovens differs")
        assert "one version on hall; another on store." in sentence


def test_a_finding_shows_no_hash_of_a_command():
    sentence = sentences(digests=("c0ffee00", "c0ffee00", "c0ffee11"))
    assert "command 2 on older" in sentence
    assert "c0ffee" not in sentence


@pytest.mark.parametrize(
    "entry", [{"zbroker": "work --queue q -- ./tool"}, {"command": ["./tool"], "schedule": "0 2 * * *", "nodes": "all"}]
)
def test_a_program_that_starts_anew_each_time_needs_no_restart(tmp_path, entry):
    (service,) = machine(tmp_path, entry, {}).services
    assert not contents.is_outdated(service, {"program": "1"}, {"program": "2"})


@pytest.mark.processes
def test_a_copy_is_outdated_until_its_restart_and_a_scan_that_hangs_holds_nothing_up(tmp_path, monkeypatch):
    def report():
        supervisor.on_tick()
        return supervisor.report()

    def restart():
        before = supervisor.copies()[0].pid
        supervisor.restart("ovens")
        wait_for(lambda: supervisor.copies()[0].pid not in (None, before), PATIENCE)

    monkeypatch.setattr(contents, "SCAN_INTERVAL_S", 0)
    monkeypatch.setattr(process, "SCAN_WAIT_S", PATIENCE)
    earlier = set(psutil.Process().children())
    settings = machine(tmp_path, {"command": ["sh", "run.sh"], "nodes": "all"}, {"run.sh": "exec sleep 600"})
    with closing(Supervisor(settings, None, lambda *_, **__: None)) as supervisor:
        supervisor.set_stopped(())
        wait_for(lambda: supervisor.copies()[0].pid, PATIENCE)
        assert report().outdated == []
        assert report().contents["ovens"].keys() == {PROGRAM, "env_file", "folder"}
        (tmp_path / "run.sh").write_text("exec sleep 6000")
        outdated = wait_for(lambda: report().outdated, PATIENCE)
        assert "has changed since the service started on hall" in sentences(outdated={"hall": outdated})
        restart()
        assert report().outdated == []

        children = set(psutil.Process().children()) - earlier
        (scanner,) = [child for child in children if "fingerprints" in "".join(child.cmdline())]
        before = report().contents["ovens"][PROGRAM]
        monkeypatch.setattr(process, "SCAN_WAIT_S", 0)
        scanner.send_signal(signal.SIGSTOP)
        try:
            (tmp_path / "run.sh").write_text("exec sleep 60000")
            restart()
        finally:
            scanner.kill()
        wait_for(lambda: report().contents["ovens"].get(PROGRAM, before) != before, PATIENCE)
        assert report().outdated == []
        wait_for(supervisor.stop, PATIENCE)


def test_a_check_needs_no_way_back_to_the_current_folder(tmp_path, monkeypatch):
    (tmp_path / "home").mkdir()
    monkeypatch.chdir(tmp_path / "home")
    with working_folder(tmp_path):
        os.rmdir("home")
