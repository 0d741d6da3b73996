"""Services as real processes of a real node."""

import json
import os
import signal
import statistics
import subprocess
import sys
import time
import urllib.request

import psutil
import pytest
from services.plant_files import python, reload, set_services
from support.patience import PATIENCE
from support.processes import gone

from zbroker import Admin, Forbidden, InvalidRequest, Producer
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import NodeProcess, wait_for

SLEEPS = "import time; print('up'); time.sleep(600)"
STUBBORN = "import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN); " + SLEEPS


@pytest.fixture
def node(tmp_path):
    cluster_key(tmp_path / "cluster.key").write()
    process = NodeProcess(tmp_path, http=True, key=tmp_path / "cluster.key", topics={"fsync": "never"})
    yield process
    process.kill()
    assert "Traceback" not in process.log.read_text()


@pytest.fixture
def admin(node):
    with Admin(node.servers, PATIENCE, key=node.key) as client:
        yield client


def copy_of(admin, name, condition=lambda copy: copy.output):
    def find():
        (copy,) = admin.describe_service(name)
        return copy if condition(copy) else None

    return wait_for(find, PATIENCE, f"the service {name}")


def findings(admin):
    return {(one.code, one.subject): one for one in admin.cluster().findings if one.code.startswith("service")}


def page(node, path):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://127.0.0.1:{node.http_port}{path}") as answer:
        return answer.read().decode()


def zbroker(node, *words):
    command = [sys.executable, "-m", "zbroker", *words, "--servers", node.servers, "--key", node.key]
    return subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE, check=True).stdout


def test_services_run_fail_and_restart_and_only_an_administrator_sees_their_output(node, admin, tmp_path):
    (tmp_path / "env").write_text("WORD=s3cret\n")
    shows = "import os; print(*map(os.getenv, ['ZBROKER_SERVERS', 'ZBROKER_KEY', 'A']), os.getcwd()); " + SLEEPS
    fails = "import os, sys; print(os.environ['WORD'] + '\\x1b[2J', end=''); sys.exit(3)"
    services = {"good": python(shows, env={"A": 1}), "bad": python(fails, env_file="env"), "gone": {"command": "./x"}}
    set_services(node, services)
    node.start(PATIENCE)

    good = copy_of(admin, "good")
    assert (good.state, good.output[0]) == ("running", f"{node.servers} {node.key} 1 {tmp_path}")
    wait_for(lambda: len(findings(admin)) == 2, PATIENCE, "the findings")
    assert findings(admin)["service_failing", "bad@node1"].unhealthy
    wait_for(lambda: "status 3" in page(node, "/health"), PATIENCE, "the finding in /health")
    assert "s3cret" not in page(node, "/health") + page(node, "/metrics")
    assert 'zbroker_service_state{service="bad",state="failing"} 1.0' in page(node, "/metrics")
    assert "[bad] s3cret\\x1b[2J" in node.said()
    assert "  | s3cret\\x1b[2J" in zbroker(node, "service", "describe", "bad")
    assert "there is no program './x'" in copy_of(admin, "gone").output[-1]

    zbroker(node, "service", "restart", "good")
    again = copy_of(admin, "good", lambda copy: copy.pid not in (None, good.pid))
    assert (again.restarts, again.last_exit) == (1, "")
    assert [one["state"] for one in json.loads(zbroker(node, "service", "list", "--json"))][2] == "running"
    with pytest.raises(InvalidRequest, match="did you mean 'good'"):
        admin.restart_service("god")
    admin.add_user("guest", tmp_path / "guest.key", read="*")
    with Admin(node.servers, PATIENCE, key=tmp_path / "guest.key") as guest:
        for call in (guest.services, lambda: guest.restart_service("good")):
            with pytest.raises(Forbidden):
                call()


def test_a_reload_touches_only_what_has_changed_and_a_wrong_file_nothing(node, admin):
    services = {name: python(SLEEPS) for name in ("kept", "changed", "removed")}
    set_services(node, services)
    node.start(PATIENCE)
    pids = {name: copy_of(admin, name).pid for name in services}

    set_services(node, {"kept": {"zbroker": "backup --no-such-option"}})
    reload(node)
    wait_for(lambda: ("services_not_reloaded", "node1") in findings(admin), PATIENCE, "the finding")
    assert "--no-such-option" in node.said()
    assert {copy.name: copy.pid for copy in admin.services()} == pids

    set_services(node, {"kept": python(SLEEPS), "changed": python(SLEEPS, env={"A": 1}), "new": python(SLEEPS)})
    reload(node)
    copy_of(admin, "changed", lambda copy: copy.pid not in (None, pids["changed"]))
    wait_for(lambda: [copy.name for copy in admin.services()] == ["changed", "kept", "new"], PATIENCE, "the list")
    assert gone([pids["changed"], pids["removed"]])
    assert copy_of(admin, "kept").pid == pids["kept"]
    wait_for(lambda: not findings(admin), PATIENCE, "the finding to end")


def test_a_killed_node_leaves_no_process_behind(node, admin):
    daemon = "import os\nif not os.fork():\n    os.setsid()\n    os.fork() and os._exit(0)\n" + STUBBORN
    set_services(node, {"daemon": python(daemon)})
    node.start(PATIENCE)
    copy_of(admin, "daemon", lambda copy: "".join(copy.output) == "upup")
    descendants = [process.pid for process in psutil.Process(node.pid).children(recursive=True)]
    assert len(descendants) >= 4  # the keeper, the guard, the service and its grandchild
    node.kill()
    wait_for(lambda: gone(descendants), PATIENCE, "all processes to end")


def test_a_node_serves_until_its_services_have_stopped(node, admin):
    saves = (
        "import signal, zbroker; signal.pthread_sigmask(signal.SIG_BLOCK, [15]); print('up'); signal.sigwait([15])\n"
        "with zbroker.Producer() as producer: producer.send('t', b'last').result()"
    )
    set_services(node, {"saves": {"command": ["python3", "-c", saves]}, "deaf": python(STUBBORN, stop_timeout="1s")})
    node.start(PATIENCE)
    admin.create_topic("t")
    pids = [copy_of(admin, name).pid for name in ("saves", "deaf")]
    assert node.stop(PATIENCE) == 0
    assert gone(pids)
    assert "service deaf was killed" in node.said()
    node.start(PATIENCE)
    assert admin.offsets("t") == {0: 1}


def test_a_missed_run_is_made_up_once_and_its_failure_outlasts_a_restart(node, admin, tmp_path):
    counts = "import os, sys; open('runs', 'a').write('x'); sys.exit(0 if os.path.exists('mended') else 1)"
    set_services(node, {"yearly": python(counts, schedule="@yearly")})
    node.start(PATIENCE)
    assert copy_of(admin, "yearly", lambda copy: copy.next_run).state == "scheduled"
    assert node.stop(PATIENCE) == 0
    assert not (tmp_path / "runs").exists()
    runs = json.loads((node.data / "services.json").read_text())
    runs["yearly"]["began"] -= 3 * 366 * 86_400
    (node.data / "services.json").write_text(json.dumps(runs))

    node.start(PATIENCE)
    wait_for(lambda: "service yearly ended with status 1" in node.said(), PATIENCE, "the run")
    stored = node.data / "services.json"  # it is written after the log's line
    wait_for(lambda: json.loads(stored.read_text())["yearly"].get("status") == 1, PATIENCE, "the stored outcome")
    node.kill()
    node.start(PATIENCE)
    (finding,) = wait_for(lambda: findings(admin), PATIENCE, "the finding").values()
    assert (finding.code, finding.unhealthy) == ("service_failing", False)
    warning = 'zbroker_finding_unhealthy{code="service_failing",subject="yearly@node1"} 0.0'
    wait_for(lambda: warning in page(node, "/metrics"), PATIENCE, "the metric")
    assert (tmp_path / "runs").read_text() == "x"
    (tmp_path / "mended").touch()
    admin.restart_service("yearly")
    assert copy_of(admin, "yearly", lambda copy: copy.last_success).state == "scheduled"


@pytest.mark.slow
def test_a_run_that_takes_longer_than_its_interval_does_not_overlap_itself(node, tmp_path):
    slow = "import time; log = open('runs', 'a', 1); print('(', file=log); time.sleep(1.5); print(')', file=log)"
    set_services(node, {"slow": python(slow, schedule="* * * * * *")})
    node.start(PATIENCE)
    wait_for(lambda: node.said().count("finished its scheduled run") >= 2, PATIENCE, "two runs")
    assert (tmp_path / "runs").read_text().split()[:4] == ["(", ")", "(", ")"]


@pytest.mark.soak
def test_the_lease_of_a_frozen_node_ends_its_service(node, admin):
    set_services(node, {"single": python(SLEEPS, stop_timeout="1s")}, shared=True)
    node.start(PATIENCE)
    pid = copy_of(admin, "single").pid
    node.freeze()
    wait_for(lambda: gone([pid]), PATIENCE, "the keeper to end the service")
    node.thaw()
    assert copy_of(admin, "single", lambda copy: copy.pid not in (None, pid)).state == "running"


@pytest.mark.soak
@pytest.mark.timed
def test_a_flood_of_output_does_not_double_the_p99_of_a_quiet_client(node, admin):
    set_services(node, {"flood": {"command": ["yes", "a line of a service that floods its output"]}})
    node.start(PATIENCE)
    admin.create_topic("t")
    pid = copy_of(admin, "flood").pid
    latencies = {signal.SIGSTOP: [], signal.SIGCONT: []}
    with Producer(node.servers, key=node.key, linger_ms=0) as producer:
        # In turns, so that whatever else the machine does falls on both.
        for _ in range(20):
            for number, found in latencies.items():
                os.kill(pid, number)
                for _ in range(200):
                    time.sleep(0.002)
                    began = time.perf_counter()
                    producer.send("t", b"x").result()
                    found.append(time.perf_counter() - began)
    quiet, flooded = (statistics.quantiles(found, n=100)[98] for found in latencies.values())
    print(f"p99: {quiet * 1000:.2f} ms, and {flooded * 1000:.2f} ms with the flood")
    assert "service flood writes too much" in node.said()
    assert flooded <= 2 * quiet
