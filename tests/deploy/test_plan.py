"""What a deployment decides, from real folders and without machines."""

import shutil
import zipfile
from pathlib import Path

import pytest
from msgspec.structs import replace

from zbroker.client.records import ClusterDescription, Finding, NodeDescription, ServiceDescription, UnhealthyPartition
from zbroker.config.cluster_folders import parse_node, write_folders
from zbroker.deploy import survey, watch
from zbroker.deploy.differences import show_difference
from zbroker.deploy.folder import Folder
from zbroker.deploy.model import Contents, DeployError, Record
from zbroker.deploy.package import Package, read_package
from zbroker.deploy.plan import choose_serial, describe, make_plan, needs_restart_request
from zbroker.security.keys import KeyFile, KeyPair, cluster_key

OLD, NEW = KeyPair(), KeyPair()
SERVICES = """\
name: plant
key: cluster.key
nodes: {a: "10.0.0.1:5550", b: "10.0.0.2:5550"}
services:
  ovens: {zbroker: app run ovens.py, key: keys/ovens.key, nodes: all}
  camera: {command: python3 camera.py, key: cluster.key, nodes: [b]}
  archive: {zbroker: "bridge topic:t sql:sqlite:///t.db", key: cluster.key, env_file: keys/db.env, nodes: [a]}
"""


class Site:
    """A folder, and the state that its machines would report."""

    def __init__(self, path):
        self.path = path
        self.contents = Contents()
        self.package = Package("zbroker.whl", {}, "0.7.0", "code", is_offline=False, notifies_systemd=True)
        self.found = {name: survey.Installation(machine=name) for name in "ab"}
        write_folders(path, "plant", [parse_node("a=10.0.0.1"), parse_node("b=10.0.0.2")], cluster_key(path, OLD))
        (path / "shared/cluster.yaml").write_text(SERVICES)
        self.append("shared/ovens.py", '"""Unlike camera.py."""\nfrom lib import limits')
        for file in ("camera.py", "lib/limits.py", "keys/db.env"):
            self.append(f"shared/{file}")
        self.trust(OLD, NEW)

    def append(self, file, text="X=1"):
        (self.path / file).parent.mkdir(exist_ok=True)
        with (self.path / file).open("a") as opened:
            print(text, file=opened)

    def trust(self, *pairs):
        public = tuple(pair.public for pair in pairs)
        KeyFile(self.path / "shared/keys/ovens.key", "ovens", KeyPair(), public).write(replace=True)

    def set_key(self, pair, **others):
        cluster_key(self.path / "shared/cluster.key", pair, **others).write(replace=True)

    def folder(self):
        return Folder(self.path, self.contents)

    def plan(self, *, is_rollback=False):
        if is_rollback:
            releases = survey.previous_releases(self.found)
        else:
            releases = survey.folder_releases(self.folder(), self.package, self.found, self.contents)
        nodes = [survey.pair(name, self.found[name], release, self.contents) for name, release in releases.items()]
        return make_plan(nodes, self.contents, is_rollback=is_rollback)

    def deploy(self):
        plan = self.plan()
        serial = max(each.record.serial for each in self.found.values()) + 1
        for node in (step.node for step in plan.steps):
            files = node.release.files
            written = {path: (file.digest,) for path, file in files.items()}
            record = Record(node.release, node.record.current, serial, written=written)
            self.found[node.name] = survey.Installation(record, dict(files), node.release.unit, "", True, node.machine)
        return plan


@pytest.fixture
def site(tmp_path):
    site = Site(tmp_path)
    site.deploy()
    return site


def actions(plan):
    return [{step.node.name: step.restart or step.services for step in steps} for steps in plan.rounds]


def test_the_first_run_starts_all_nodes_together_and_leaves_out_services_without_keys(tmp_path):
    site = Site(tmp_path)
    (tmp_path / "shared/keys/ovens.key").unlink()
    ((a, b),) = site.deploy().rounds
    assert (a.services, b.services) == (("archive",), ("camera",))
    assert (a.node.release.environment.extras, b.node.release.environment.extras) == (("sql",), ())
    assert actions(site.plan()) == []
    site.trust(OLD)
    assert actions(site.deploy()) == [{"a": ("ovens",)}, {"b": ("ovens",)}]
    (tmp_path / "shared/keys/ovens.key").unlink()
    assert site.plan().steps[0].node.release.left_out == ()


@pytest.mark.parametrize(
    ("file", "text", "expected", "stopped"),
    [
        ("shared/camera.py", "", [{"a": ()}, {"b": ("camera",)}], ()),
        ("shared/keys/db.env", "", [{"a": ("archive",)}, {"b": ()}], ()),
        ("shared/keys/ovens.key", "", [{"a": ("ovens",)}, {"b": ("ovens",)}], ()),
        ("shared/lib/limits.py", "", [{"a": ("ovens",)}, {"b": ("ovens",)}], ("ovens",)),
        ("b/unnamed.csv", "", [{"a": ("ovens",)}, {"b": ("ovens", "camera")}], ("ovens",)),
        ("shared/cluster.yaml", "# a comment", [{"a": ()}, {"b": ()}], ()),
        ("a/node.yaml", "limits: {clients: 5}", [{"a": "its settings change"}], ()),
        ("a/zbroker-a.service", "Alias=z.service", [{"a": "its unit changes"}], ()),
        ("a/requirements.txt", "numpy", [{"a": "its packages change"}, {"b": ("ovens",)}], ("ovens",)),
        ("a/data/node.json", "{}", [], ()),
    ],
)
def test_only_what_has_changed_restarts(site, file, text, expected, stopped):
    site.append(file, text)
    plan = site.plan()
    assert (actions(plan), plan.stopped_apps, plan.questions) == (expected, stopped, [])


def test_the_nodes_of_a_machine_restart_together(site):
    site.found["b"].machine = "a"
    site.append("a/node.yaml", "limits: {clients: 5}")
    assert actions(site.plan()) == [{"a": "its settings change", "b": "a machine's nodes restart together"}]


def test_an_interrupted_run_continues_with_the_unconfirmed_node(site):
    site.found["a"].record = replace(site.found["a"].record, stopped_apps=("ovens",))
    site.found["b"].record = replace(site.found["b"].record, unconfirmed=("camera",))
    plan = site.plan()
    assert actions(plan) == [{"b": ("camera",)}, {"a": ("ovens",)}]
    assert needs_restart_request(plan.steps[0].node, "camera")


@pytest.mark.parametrize(
    ("old", "new", "reason"), [("data: data", "data: /srv", "has its data in data"), ("node: a", "node: b", "renamed")]
)
def test_a_node_keeps_its_name_and_its_data(site, old, new, reason):
    file = site.path / "a/node.yaml"
    file.write_text(file.read_text().replace(old, new))
    with pytest.raises(DeployError, match=reason):
        site.plan()


def test_no_file_goes_into_a_data_folder(site):
    site.append("shared/data/table.csv")
    with pytest.raises(DeployError, match="into the data folder"):
        site.plan()


def test_an_upgrade_stops_apps_and_excludes_their_edit(site):
    site.package = replace(site.package, code="other")
    assert site.plan().stopped_apps == ("ovens",)
    site.append("shared/lib/limits.py")
    with pytest.raises(DeployError, match="together with an upgrade"):
        site.plan()


def test_only_a_rollback_downgrades(site):
    older = site.package
    site.package = replace(older, code="other", version="0.10.0")
    site.deploy()
    site.package = older
    with pytest.raises(DeployError, match="Only --rollback"):
        site.plan()
    assert {step.node.release.environment.version for step in site.plan(is_rollback=True).steps} == {"0.7.0"}
    assert "return to zbroker 0.7.0" in "".join(describe(site.plan(is_rollback=True)))


def test_a_rollback_undoes_only_the_last_deployment(site):
    for file in ("shared/keys/db.env", "b/notes.md"):
        site.append(file)
        site.deploy()
    assert actions(site.plan(is_rollback=True)) == [{"b": ()}]


def test_a_run_that_completes_a_deployment_keeps_its_number():
    records = [Record(serial=3, is_finished=False), Record(serial=4, source="x")]
    assert [choose_serial(records, "x"), choose_serial(records, "y"), choose_serial(records[:1], "y")] == [4, 5, 3]


def test_a_key_rotates_step_by_step_and_stays_retired(site):
    site.set_key(NEW, previous=OLD)
    with pytest.raises(DeployError, match="more than one step"):
        site.plan()
    for pair, others in [(OLD, {"next": NEW}), (NEW, {"previous": OLD}), (NEW, {})]:
        site.set_key(pair, **others)
        assert actions(site.deploy()) == [{"a": "its key changes"}, {"b": "its key changes"}]
    with pytest.raises(DeployError, match="retired key"):
        site.plan(is_rollback=True)
    site.trust(OLD)
    with pytest.raises(DeployError, match=r"key refresh keys/ovens\.key"):
        site.plan()


def test_edits_on_a_machine_are_shown(site):
    site.found["b"].files["camera.py"] = site.contents.add(b"limit = 7\n")
    site.found["b"].unit += "Nice=5\n"
    file, unit = site.plan().questions
    assert "-limit = 7" in file
    assert "-Nice=" in unit


@pytest.mark.parametrize(
    ("path", "line"),
    [
        ("db.env", "A=hunter2"),
        ("cluster.key", "hunter2"),
        ("cluster.yaml", "  zbroker: notify tgram://hunter2/1"),
        ("cluster.yaml", "  pin: hunter2"),
        ("cluster.yaml", "  # PIN: hunter2"),
        ("cluster.yaml", "  - hunter2"),
        ("a.py", "login('ada', 'hunter2')"),
        ("a.sh", "mysql -phunter2"),
    ],
)
def test_a_difference_shows_no_secret(path, line):
    assert "hunter2" not in show_difference(path, b"", line.encode())


def test_outdated_copies_are_updated_and_edited_copies_are_questioned(tmp_path):
    site = Site(tmp_path)
    assert site.folder().questions == []
    site.folder().update_copies()
    assert (tmp_path / "b/cluster.yaml").read_text() == SERVICES
    site.append("b/cluster.yaml", "session_timeout: 2s")
    (question,) = site.folder().questions
    assert "-session_timeout: 2s" in question
    shutil.rmtree(tmp_path / "shared")
    with pytest.raises(DeployError, match="copy the right file"):
        site.folder()


def test_the_running_code_and_its_wheel_have_one_hash(tmp_path):
    contents = Contents()
    built = read_package(None, contents)
    wheel = tmp_path / Path(built.wheel).name
    wheel.write_bytes(contents[built.wheels[built.wheel].digest])
    assert read_package(tmp_path, contents) == replace(built, is_offline=True)
    with zipfile.ZipFile(wheel) as archive:
        assert b'extra == "mqtt"' in archive.read(f"zbroker-{built.version}.dist-info/METADATA")


def health(*services, **fields):
    nodes = tuple(NodeDescription(name, name, 5550, uptime=1.0) for name in "ab")
    return watch.Health(ClusterDescription("id", "plant", "a", 1, nodes, **fields), services)


def test_a_restarted_node_must_be_in_sync_and_cause_no_new_finding(site):
    site.append("a/node.yaml", "limits: {clients: 5}")
    steps = site.plan().steps
    full = health(findings=(Finding("disk_full", "b", "b is full", "", True),))
    behind = health(unhealthy=(UnhealthyPartition("t", 0, "b", ("a", "b"), ("a",), True, False, False),))
    assert list(watch.node_problems(steps, full, full, is_last=True)) == []
    assert list(watch.node_problems(steps, health(), full, is_last=True)) == ["b is full"]
    assert list(watch.node_problems(steps, behind, behind, is_last=True)) == ["a is not in sync"]
    assert watch.restart_risk(steps, health(can_lose=1)) == ""
    assert "cannot lose" in watch.restart_risk(steps, health(can_lose=0))
    assert "unknown" in watch.restart_risk(steps, watch.Health())


def test_a_service_that_failed_before_is_watched_only_if_it_changes(site):
    copy = ServiceDescription("archive", "a", "failing")
    site.append("a/node.yaml", "limits: {clients: 5}")
    assert watch.unsteady_services(site.plan().steps, health(copy), health(copy)) == []
    site.append("shared/keys/db.env")
    steps = site.plan().steps
    assert watch.unsteady_services(steps, health(copy), health(copy)) == [copy]
    assert watch.unsteady_services(steps, health(copy), health(replace(copy, pid=7, age=9.0))) == []
    assert watch.recovering_services(health(copy)) == set()
    assert watch.recovering_services(health(replace(copy, pid=7, age=9.0))) == {"archive"}


def test_a_service_that_escapes_to_a_node_with_the_old_files_has_failed(site):
    site.append("shared/keys/db.env")
    steps = site.plan().steps
    copy = ServiceDescription("archive", "a", "standby", last_exit_ago=5.0)
    assert watch.moved_after_failing(steps, health(), health(copy), 6.0) == [copy]
    assert watch.moved_after_failing(steps, health(), health(copy), 4.0) == []
