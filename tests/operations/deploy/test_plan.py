"""What a deployment decides, from real folders and without machines."""

import hashlib
import json
import shutil
import zipfile
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace
from support.protobuf import OVENS

from zbroker.client.records import ClusterDescription, Finding, NodeDescription, ServiceDescription, UnhealthyPartition
from zbroker.node.config.cluster_folders import parse_node, write_folders
from zbroker.operations.deploy import staging, survey, watch
from zbroker.operations.deploy.differences import show_difference
from zbroker.operations.deploy.folder import Folder
from zbroker.operations.deploy.model import Contents, DeployError, Record
from zbroker.operations.deploy.package import Package, read_package
from zbroker.operations.deploy.plan import choose_serial, describe, make_plan, needs_restart_request, omission_risks
from zbroker.operations.deploy.resources.file import read_resources
from zbroker.shared.security.keys import KeyFile, KeyPair, cluster_key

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
        self.package = Package("zbroker.whl", {}, "0.7.0", "code", is_offline=False)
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

    def plan(self, *, is_rollback=False, live=None, extras=frozenset()):
        if is_rollback:
            releases = survey.previous_releases(self.found)
        else:
            releases = survey.folder_releases(self.folder(), self.package, self.found, self.contents, extras)
        nodes = [survey.pair(name, self.found[name], release, self.contents) for name, release in releases.items()]
        return make_plan(nodes, self.contents, is_rollback=is_rollback, live=live)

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


def test_bridges_that_outlive_their_failures_get_a_trial(site):
    site.append("shared/bridges.yaml", "one: {source: 'pull:tcp://*:6000', sink: 'topic:t'}")
    for name, arguments in {"file": "--config bridges.yaml", "feed": "pull:tcp://*:6001 topic:t"}.items():
        site.append("shared/cluster.yaml", f'  {name}: {{zbroker: "bridge {arguments}", key: cluster.key, nodes: [a]}}')
    services = site.plan().steps[0].node.wanted.services
    assert {name for name, service in services.items() if service.may_fail_inside} == {"archive", "file"}


def test_a_protobuf_topic_brings_the_extra_to_the_nodes_with_services(tmp_path):
    def planned_extras(topic):
        (tmp_path / "resources.yaml").write_text(f"topics: {{ovens: {topic}}}")
        plan = site.plan(extras=read_resources(tmp_path / "resources.yaml").reader_extras)
        return [step.node.release.environment.extras for step in plan.steps]

    site = Site(tmp_path)
    (tmp_path / "shared/cluster.yaml").write_text(SERVICES.replace("nodes: all", "nodes: [a]").replace("[b]", "[a]"))
    (tmp_path / "ovens.desc").write_bytes(OVENS)
    assert planned_extras("{schema: {type: object}}") == [("sql",), ()]
    protobuf = "{schema: ovens.desc, schema_encoding: protobuf, schema_message: Oven}"
    assert planned_extras(protobuf) == [("protobuf", "sql"), ()]


@pytest.mark.parametrize("command", ["sql", "view run totals 'from ovens'"])
def test_the_sql_port_and_views_bring_the_extra_query(tmp_path, command):
    site = Site(tmp_path)
    entry = f"  grafana: {{zbroker: {command}, nodes: [b], key: keys/ovens.key}}\n"
    (tmp_path / "shared/cluster.yaml").write_text(SERVICES + entry)
    assert ["query" in step.node.release.environment.extras for step in site.plan().steps] == [False, True]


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
        ("a/data/node.json", '{"format": 2, "node": "a", "disk_id": "1"}', [], ()),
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
        ("a.py", 'PEM = """\nhunter2\n"""'),
        ("a.py", "a = 'x\\\ny\\\nhunter2'"),
        ("a.py", "DOOR_PIN = hunter2"),
        ("Secrets.py", "# hunter2"),
        ("a.service", "  hunter2"),
        ("cluster.yaml", "  zbroker: work t -- mysql -phunter2"),
        ("a.sh", "mysql -phunter2"),
    ],
)
def test_a_difference_shows_no_secret(path, line):
    assert "hunter2" not in show_difference(path, b"", line.encode())


def test_outdated_copies_of_the_clusters_file_are_removed_and_edited_copies_are_questioned(tmp_path):
    site = Site(tmp_path)
    for node in "ab":
        (tmp_path / node / "cluster.yaml").write_text("name: old\n")
    known = json.loads((tmp_path / ".deployed.json").read_text())
    known |= {f"{node}/cluster.yaml": hashlib.sha256(b"name: old\n").hexdigest() for node in "ab"}
    (tmp_path / ".deployed.json").write_text(json.dumps(known))
    assert site.folder().questions == []
    site.append("b/cluster.yaml", "session_timeout: 2s")
    (question,) = site.folder().questions
    assert "-session_timeout: 2s" in question
    shutil.move(tmp_path / "shared", tmp_path / "away/shared")
    with pytest.raises(DeployError, match="copy the right file"):
        site.folder()
    shutil.move(tmp_path / "away/shared", tmp_path / "shared")
    site.folder().update_copies()
    assert list(tmp_path.rglob("cluster.yaml")) == [tmp_path / "shared/cluster.yaml"]
    assert "session_timeout" in (tmp_path / "b/.replaced-cluster.yaml").read_text()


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


def test_a_service_that_failed_before_may_fail_again_on_a_node_with_the_old_files(site):
    def failing(*subjects):
        return health(findings=[Finding("service_failing", subject, subject, "", True) for subject in subjects])

    site.append("shared/keys/db.env")
    now = failing("archive@a", "archive@b", "other@b")
    assert list(watch.node_problems(site.plan().steps, failing("archive@a"), now, is_last=False)) == ["other@b"]


def test_one_senders_rejected_records_do_not_fail_a_deployment():
    one_key, most = (health(findings=[Finding("app_failing", "ovens", "", "", is_bad)]) for is_bad in (False, True))
    assert watch.failing_parts(health(), one_key, ["ovens"]) == []
    assert watch.failing_parts(one_key, most) == most.findings


def test_a_service_that_escapes_to_a_node_with_the_old_files_has_failed(site):
    site.append("shared/keys/db.env")
    steps = site.plan().steps
    copy = ServiceDescription("archive", "a", "standby", last_exit_ago=5.0)
    assert watch.moved_after_failing(steps, health(), health(copy), 6.0) == [copy]
    assert watch.moved_after_failing(steps, health(), health(copy), 4.0) == []


def test_a_service_is_not_removed_without_a_question(site):
    file = site.path / "shared/cluster.yaml"
    file.write_text(SERVICES.replace("nodes: [b]", "nodes: [a]"))
    assert site.plan().questions == []
    file.write_text(SERVICES.replace("  camera:", "  # camera:"))
    (question,) = site.plan().questions
    assert "camera" in question


@pytest.mark.parametrize("version", ["0.10.0", "0.11.0"])
def test_a_renewed_certificate_restarts_only_a_version_that_would_not_take_it(site, version):
    site.package = replace(site.package, version=version)
    site.append("a/node.yaml", "kafka: {listen: '127.0.0.1:9092', tls_cert: tls/a.pem}")
    web = "web --tls-cert=./tls/web.pem --tls-key tls/web.key"
    site.append("shared/cluster.yaml", f"  pages: {{zbroker: {web}, key: cluster.key, nodes: [b]}}")
    for _ in range(2):
        site.deploy()
        for file in ("a/tls/a.pem", "b/tls/web.pem", "b/tls/web.key"):
            site.append(file)
    effects = {step.node.name: (step.restart, step.services) for step in site.plan().steps}
    is_old = version == "0.10.0"
    assert effects == {"a": ("its certificate changes" * is_old, ()), "b": ("", ("pages",) * is_old)}


@pytest.mark.parametrize("file", [".env", "keys/mqtt.pem", "client.key"])
def test_a_secret_that_a_clone_lacks_is_not_removed_without_a_question(site, file):
    site.append(f"shared/{file}")
    site.deploy()
    assert site.plan(is_rollback=True).questions == []
    (site.path / "shared" / file).unlink()
    (question,) = site.plan().questions
    assert file in question


def test_a_running_service_is_not_left_out_because_another_machine_never_had_its_key(site):
    record = site.found["b"].record
    site.found["b"].record = replace(record, current=replace(record.current, left_out=("ovens",)))
    (site.path / "shared/keys/ovens.key").unlink()
    assert [step.node.release.left_out for step in site.plan().steps] == [(), ()]


def test_default_settings_do_not_replace_a_node_s_own_settings(site):
    site.append("a/node.yaml", "limits: {clients: 5}")
    site.deploy()
    shutil.rmtree(site.path / "b")
    assert actions(site.plan()) == []
    shutil.rmtree(site.path / "a")
    with pytest.raises(DeployError, match=r"a/node\.yaml is missing"):
        site.plan()


def test_a_key_that_a_program_names_restarts_its_service(site):
    site.append("shared/camera.py", "connect(keyfile='keys/tls.key')")
    site.append("shared/keys/tls.key")
    site.deploy()
    site.append("shared/keys/tls.key")
    assert actions(site.plan()) == [{"a": ()}, {"b": ("camera",)}]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
def test_a_unit_may_be_saved_by_windows(site, encoding):
    unit = site.path / "a/zbroker-a.service"
    unit.write_text(unit.read_text() + "# Öfen\n", encoding, newline="\r\n")
    assert actions(site.plan()) == []


def test_by_products_restart_nothing(site):
    for file in ("Thumbs.db", "desktop.ini", "a.py:Zone.Identifier", "._a.py", "~$a.xlsx", ".idea/a", "env/pyvenv.cfg"):
        site.append(f"shared/{file}")
    (site.path / "shared/.#ovens.py").symlink_to("ada@laptop")
    assert actions(site.plan()) == []


def test_a_name_that_is_not_utf_8_is_refused(site):
    try:
        site.append("shared/\udcd6fen.csv")
    except OSError:
        pytest.skip("this file system has only Unicode names")
    with pytest.raises(DeployError, match="rename"):
        site.plan()


def test_a_unit_keeps_the_folders_that_were_added_to_its_path(site):
    unit = site.path / "a/zbroker-a.service"
    unit.write_text(unit.read_text().replace('/usr/bin"', '/usr/bin:/opt/camera/bin"'))
    (step,) = site.plan().steps
    assert ':/opt/camera/bin"' in step.node.release.unit


def test_the_environment_file_of_a_unit_restarts_the_node(site):
    unit = site.path / "a/zbroker-a.service"
    unit.write_text(unit.read_text().replace("User=", "EnvironmentFile=-/var/lib/zbroker/a/proxy.env\nUser="))
    site.append("a/proxy.env")
    site.deploy()
    site.append("a/proxy.env")
    assert actions(site.plan())[0] == {"a": "a file of its unit changes"}


def test_a_changed_service_that_stays_stopped_is_named(site):
    site.append("shared/keys/db.env")
    now = health(ServiceDescription("archive", "a", "stopped"), ServiceDescription("camera", "b", "stopped"))
    assert watch.changed_but_stopped(site.plan().steps, now) == {"archive"}


@pytest.mark.parametrize("line", ["glob('recipes/*.csv')", "Path('recipes').iterdir()", "open(f'recipes/{name}')"])
def test_a_service_that_reads_a_folder_restarts_although_another_service_names_the_file(site, line):
    site.append("shared/camera.py", line)
    site.append("shared/ovens.py", "open('recipes/rye.csv')")
    site.append("shared/recipes/rye.csv")
    site.deploy()
    site.append("shared/recipes/rye.csv")
    assert actions(site.plan()) == [{"a": ("ovens",)}, {"b": ("ovens", "camera")}]


def test_a_line_of_a_unit_may_be_continued(site):
    unit = site.path / "a/zbroker-a.service"
    unit.write_text(unit.read_text().replace("zbroker run ", "zbroker run \\\n  "))
    assert actions(site.plan()) == [{"a": "its unit changes"}]


@pytest.mark.parametrize("file", ["shared/flows/node.json", "shared/node.json", "a/node.json"])
def test_an_unrelated_node_json_is_deployed(site, file):
    site.append(file, '{"node": "press"}')
    assert file.partition("/")[2] in site.folder().files["a"]


def test_a_data_folder_with_a_damaged_identity_is_not_deployed(site):
    site.append("a/old/node.json", "")
    site.append("a/old/metadata/00000000000000000000.log")
    assert actions(site.plan()) == []


@pytest.mark.parametrize(
    ("line", "encoding", "file", "installs"),
    [
        ("./own", "utf-8", "own/x.py", True),
        ("./own/", "utf-8", "own/x.py", True),
        ("./own[fast]; os_name == 'posix'", "utf-8", "own/x.py", True),
        ("own @ file:own", "utf-8", "own/x.py", True),
        ("own/x-1.whl --hash=sha256:1", "utf-8", "own/x-1.whl", True),
        ("--no-index --find-links=own", "utf-8", "own/x-1.whl", True),
        ("-r base.txt", "utf-16", "base.txt", True),
        ("-cbase.txt", "utf-8", "base.txt", True),
        ("own  # for x.py", "utf-8", "own/x.py", False),
        ("numpy", "utf-8", "own/requirements.txt", False),
    ],
)
def test_packages_are_installed_again_if_a_file_that_pip_reads_changes(site, line, encoding, file, installs):
    (site.path / "shared/requirements.txt").write_text(line, encoding)
    site.append(f"shared/{file}")
    site.deploy()
    site.append(f"shared/{file}")
    assert site.plan().steps[0].node.changes_environment == installs


def test_an_editable_local_package_is_refused(site):
    site.append("shared/requirements.txt", "-e lib")
    with pytest.raises(DeployError, match=r"replace the line with \./lib"):
        site.plan()


@pytest.mark.parametrize(("file", "count"), [("camera.py", 0), ("ovens.py", 1)])
def test_an_omitted_worker_is_a_risk_if_its_app_changes(site, file, count):
    site.append(f"shared/{file}")
    omitted = {"b": site.plan().steps[1].node.wanted}
    del site.found["b"]
    assert len(list(omission_risks(site.plan(), omitted))) == count


def test_a_node_is_not_removed_without_a_question(site):
    (site.path / "shared/cluster.yaml").write_text(SERVICES.replace(', b: "10.0.0.2:5550"', "").replace("[b]", "[a]"))
    del site.found["b"]
    (question,) = site.plan().questions
    assert "removed from cluster.yaml: b." in question


def test_an_error_of_pip_shows_no_token(tmp_path):
    site = Site(tmp_path)
    session = Mock(call=Mock(side_effect=[False, DeployError("404 for http://index/a.whl?token=hunter2 here")]))
    with pytest.raises(DeployError, match=r"(?s)a\.whl\?\*\*\* here.*requirements\.txt"):
        staging.stage(session, site.plan().steps[0].node, site.package, site.contents)


def test_a_rollback_knows_an_omitted_worker_without_the_folder(site):
    site.append("shared/ovens.py")
    site.deploy()
    del site.found["b"]
    (risk,) = omission_risks(site.plan(is_rollback=True), {"b": None, "c": None})
    assert risk.startswith("b keeps its version of the app ovens")


@pytest.mark.parametrize("code", ["x = 1; import lib.limits", "import os as o, lib.limits", "__import__('lib.limits')"])
def test_a_module_restarts_every_service_that_imports_it(site, code):
    site.append("shared/camera.py", code)
    site.deploy()
    site.append("shared/lib/limits.py")
    assert actions(site.plan())[1] == {"b": ("ovens", "camera")}


@pytest.mark.parametrize("command", ["python3 tool", "python3 -m tool"])
def test_a_deployment_counts_every_file_that_the_node_compares(site, command):
    (site.path / "shared/cluster.yaml").write_text(SERVICES.replace("python3 camera.py", command))
    site.append("shared/tool/__main__.py", "import lib.limits")
    program = site.deploy().steps[1].node.wanted.services["camera"].program
    assert program == {"tool/__main__.py", "lib/limits.py"}


@pytest.mark.parametrize(
    ("old", "new", "live", "rounds"),
    [
        ("10.0.0.2", "10.0.0.9", None, ["b", "a"]),
        ("10.0.0.2", "10.0.0.9", {"a"}, ["b", "a"]),
        ("10.0.0.", "10.0.1.", None, ["ab"]),
        (":5550", ":6550", {"a", "b"}, ["a", "b"]),
    ],
)
def test_nodes_that_the_cluster_has_lost_get_their_addresses_first_and_together(site, old, new, live, rounds):
    (site.path / "shared/cluster.yaml").write_text(SERVICES.replace(old, new))
    assert ["".join(steps) for steps in actions(site.plan(live=live))] == rounds


def test_a_broken_environment_is_installed_again_although_the_folder_is_unchanged(site):
    site.found["b"].is_broken = True
    assert actions(site.plan()) == [{"b": "its packages are installed again"}]


def test_only_new_notification_urls_are_tested_and_only_once(site):
    entry = "  notify: {zbroker: notify --heartbeat https://beat, key: cluster.key, env_file: keys/n.env, nodes: all}"
    site.append("shared/cluster.yaml", entry)
    site.append("shared/keys/n.env", "ZBROKER_NOTIFY=json://a?to=x,y")
    assert site.deploy().new_urls == {"a": ["json://a?to=x,y"]}
    site.append("shared/keys/n.env", "ZBROKER_NOTIFY='json://a?to=x,y, json://secret@b'")
    assert "secret" not in "".join(describe(site.plan()))
    assert site.deploy().new_urls == {"a": ["json://secret@b"]}
    assert site.plan(is_rollback=True).new_urls == site.plan().new_urls == {}


def test_a_disabled_unit_is_enabled_without_a_restart(site):
    site.found["b"].is_enabled = False
    assert actions(site.plan()) == [{"b": ()}]
    assert "enable the unit" in "".join(describe(site.plan()))


def test_an_edit_beside_the_deployed_folders_is_pointed_out(site):
    for file in ("ovens.py", "camera.py", "users.yaml"):
        site.append(file)
    assert list(site.folder().misplaced()) == [(site.path / "ovens.py", site.path / "shared/ovens.py")]


def test_a_scheduled_run_that_a_deployment_interrupts_is_named(site):
    def warnings(pid=7):
        copy = ServiceDescription("camera", "b", "running", pid=pid, schedule="@daily")
        return list(watch.interrupted_runs(site.plan(), health(copy)))

    entries = SERVICES.replace("nodes: [b]", "nodes: [b], schedule: '@daily'")
    (site.path / "shared/cluster.yaml").write_text(entries)
    site.deploy()
    site.append("shared/camera.py")
    assert warnings() == []
    (site.path / "shared/cluster.yaml").write_text(entries.replace("camera.py", "camera.py -v"))
    assert "run of camera on b" in warnings()[0]
    site.deploy()
    site.append("b/node.yaml", "limits: {clients: 5}")
    assert "run of camera on b" in warnings()[0]
    assert warnings(pid=None) == []


@pytest.mark.parametrize("file", ["shared/ovens.py", "a/requirements.txt"])
@pytest.mark.parametrize(("nodes", "stopped"), [("[a]", ()), ("all", ("ovens",))])
def test_an_app_that_is_scheduled_on_one_node_is_checked_but_keeps_its_entry(site, file, nodes, stopped):
    entries = SERVICES.replace("nodes: all", f"nodes: {nodes}, schedule: '@daily'")
    (site.path / "shared/cluster.yaml").write_text(entries)
    assert site.deploy().stopped_apps == ("ovens",)
    site.append(file, "numpy")
    plan = site.plan()
    assert plan.stopped_apps == stopped
    assert "ovens" in plan.steps[0].services
