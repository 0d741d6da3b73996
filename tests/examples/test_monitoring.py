"""The rules and the dashboard of examples/monitoring, with a real Prometheus that scrapes three real nodes."""

import json
import re
import subprocess
import urllib.parse
import urllib.request
from contextlib import ExitStack, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml
from support.patience import PATIENCE
from support.tools import need

from zbroker import Consumer, Producer
from zbroker.node.monitoring.metrics import NODE_METRICS
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import ClusterProcesses, free_ports, wait_for

FOLDER = Path(__file__).parents[2] / "examples" / "monitoring"
RULES = [rule for group in yaml.safe_load((FOLDER / "alerts.yml").read_text())["groups"] for rule in group["rules"]]
DASHBOARD = json.loads((FOLDER / "dashboard.json").read_text())


class Prometheus:
    def __init__(self, port):
        self._port = port

    def ask(self, path, **arguments):
        address = f"http://127.0.0.1:{self._port}/api/v1/{path}?{urllib.parse.urlencode(arguments)}"
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(address, timeout=30) as answer:
            return json.load(answer)["data"]

    def query(self, expression):
        return [(each["metric"], float(each["value"][1])) for each in self.ask("query", query=expression)["result"]]

    def is_ready(self):
        with suppress(OSError):
            return self.query("up")

    def wait(self, expression):
        return wait_for(lambda: self.query(expression), PATIENCE, expression)

    def snapshot(self):
        """Every scraped series with its value. How full this machine's disk is must not matter."""
        found = self.query(
            '{__name__=~"up|zbroker_.*", __name__!="zbroker_disk_full_in_seconds", code!="disk_filling"}'
        )
        return [(labels, 1e11 if labels["__name__"] == "zbroker_disk_free_bytes" else value) for labels, value in found]

    def panels(self):
        """What each panel of the dashboard shows."""
        filled_in = {"$cluster": "zbroker", "$__rate_interval": "1h"}
        return {
            panel["title"]: [
                series
                for target in panel["targets"]
                for series in self.query(re.sub(r"\$\w+", lambda name: filled_in[name[0]], target["expr"]))
            ]
            for panel in DASHBOARD["panels"]
        }


def start_prometheus(stack, folder, cluster):
    config, port = yaml.safe_load((FOLDER / "prometheus.yml").read_text()), free_ports(1)
    config["global"] = {"scrape_interval": "1s", "evaluation_interval": "1s"}
    config["rule_files"] = [str(FOLDER / name) for name in config["rule_files"]]
    targets = [f"127.0.0.1:{node.http_port}" for node in cluster.nodes.values()]
    config["scrape_configs"][0]["static_configs"] = [{"targets": targets}]
    (folder / "prometheus.yml").write_text(json.dumps(config))
    command = [
        need("prometheus"),
        f"--config.file={folder}/prometheus.yml",
        f"--storage.tsdb.path={folder}/tsdb",
        f"--web.listen-address=127.0.0.1:{port}",
        "--log.level=warn",
    ]
    stack.callback(stack.enter_context(subprocess.Popen(command)).kill)
    prometheus = Prometheus(port)
    wait_for(prometheus.is_ready, PATIENCE)
    return prometheus


@pytest.fixture(scope="module")
def seen(tmp_path_factory):
    """What Prometheus had of a healthy cluster, and of one with a dead node."""
    need("prometheus")
    folder, found = tmp_path_factory.mktemp("monitoring"), SimpleNamespace()
    cluster_key(key := folder / "cluster.key").write()
    with ExitStack() as stack:
        cluster = stack.enter_context(ClusterProcesses(folder, key=key, http=True, session_timeout="5s"))
        cluster.admin.create_topic("ovens", partitions=1)
        cluster.admin.add_user("camera", folder / "camera.key", write="*", rate="1MiB/s")
        prometheus = start_prometheus(stack, folder, cluster)
        with Producer(cluster.servers, key=folder / "camera.key") as producer:
            producer.send_many("ovens", [b"81.5"] * 10).result(PATIENCE)
        with Consumer(cluster.servers, "ovens", group="alarms", start="earliest", key=key) as consumer:
            wait_for(lambda: consumer.poll(1, 3), PATIENCE)
            consumer.commit({("ovens", 0): 3})
        cluster.wait_until_healed(PATIENCE)
        prometheus.wait("zbroker:group_lag:records == 7 and on () rate(zbroker_user_slowed_seconds_total[1h]) >= 0")
        prometheus.wait(
            'sum(up) == 3 and min(zbroker_can_lose) == 1 unless on () zbroker_finding{code!="disk_filling"}'
        )
        # A rate takes two scrapes of its series, and Prometheus begins with each node at another time.
        prometheus.wait("count(count_over_time(zbroker_partition_records_in_total{topic='ovens'}[1h]) >= 2) == 3")
        prometheus.wait("zbroker_partition_leader{topic='ovens'} == 1")
        found.healthy, found.healthy_panels = prometheus.snapshot(), prometheus.panels()
        (selector,) = re.findall(r"label_values\((.*), job\)", DASHBOARD["templating"]["list"][1]["query"])
        found.jobs = prometheus.ask("label/job/values", **{"match[]": selector})
        cluster.kill("node3")
        prometheus.wait('count(zbroker_finding{code="node_down"}) == 2 and sum(up) == 2')
        prometheus.wait("sum(zbroker_partition_under_replicated) > 0 and min(zbroker_can_lose) == 0")
        found.degraded, found.degraded_panels = prometheus.snapshot(), prometheus.panels()
        found.rules = [rule for group in prometheus.ask("rules")["groups"] for rule in group["rules"]]
    return found


def firing(folder, snapshot, expected, changes=None, more=()):
    """Has promtool check which alerts fire after a snapshot has lasted some minutes.

    Args:
        expected: for some minutes, the names of the alerts.
        changes: for some metrics, their course in promtool's notation, in place of the real value.
    """
    changes, series = dict(changes or {}), []
    assert changes.keys() <= {labels["__name__"] for labels, _ in snapshot}
    for labels, value in snapshot:
        name = "{" + ",".join(f"{label}={json.dumps(text)}" for label, text in labels.items()) + "}"
        if labels.get("topic", "ovens") == "ovens":
            series.append({"series": name, "values": changes.get(labels["__name__"], f"{value:f}+0x40")})
    checks = [
        {
            "expr": 'group by (alertname) (ALERTS{alertstate="firing"})',
            "eval_time": f"{minute}m",
            "exp_samples": [{"labels": f'{{alertname="Zbroker{name}"}}', "value": 1} for name in names.split()],
        }
        for minute, names in expected.items()
    ]
    series += [{"series": name, "values": values} for name, values in more]
    test = {"interval": "1m", "input_series": series, "promql_expr_test": checks}
    (folder / "test.yml").write_text(json.dumps({"rule_files": [str(FOLDER / "alerts.yml")], "tests": [test]}))
    promtool("test", "rules", folder / "test.yml")


def promtool(*words):
    done = subprocess.run([need("promtool"), *words], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


CAUGHT_UP = {"zbroker_group_lag": "0+0x40"}
BUSY = {"zbroker_partition_high_watermark": "10+1000x40"}
CASES = {
    "all is well": ({40: ""}, CAUGHT_UP),
    "a group has stopped": ({19: "", 21: "GroupBehind"}, {}),
    "a group is a minute behind": ({40: ""}, {**BUSY, "zbroker_group_lag": "1000+0x40"}),
    "a group is too slow": ({25: "", 40: "GroupBehind"}, {**BUSY, "zbroker_group_lag": "0+500x40"}),
    "a restart": ({2: "", 3: ""}, {**CAUGHT_UP, "up": "1 0 0 1+0x40"}),
    "a node hangs": ({1: "", 3: "NodeNotServing"}, {"zbroker_up": "0+0x40"}),
    "a disk is full": ({1: "DiskFull"}, {"zbroker_disk_full": "1+0x40"}),
    "a disk hangs": ({0: "", 1: "DiskStalled"}, {"zbroker_disk_stalled_seconds": "10+60x40"}),
    "a disk is low": ({14: "", 16: "DiskLow"}, {**CAUGHT_UP, "zbroker_disk_free_bytes": "1000000000+0x40"}),
    "a user floods": ({10: "", 25: "UserSlowed"}, {**CAUGHT_UP, "zbroker_user_slowed_seconds_total": "0+55x40"}),
}


@pytest.mark.parametrize("case", CASES)
def test_alerts_on_the_series_of_a_healthy_cluster(seen, tmp_path, case):
    firing(tmp_path, seen.healthy, *CASES[case])


def test_a_short_retention_does_not_hide_a_group_that_has_stopped(tmp_path):
    place = 'job="zbroker",topic="ovens",partition="0"'
    more = [
        (f"zbroker_partition_high_watermark{{{place}}}", "0+100x40"),
        (f'zbroker_group_lag{{{place},group="alarms"}}', "0 100+0x39"),
        (f'zbroker_group_deleted_records{{{place},group="alarms"}}', "_ _ 100+100x38"),
    ]
    firing(tmp_path, [], {19: "", 22: "GroupBehind"}, more=more)


def test_the_group_of_a_loaded_file_is_never_behind(tmp_path):
    place = 'job="zbroker",topic="ovens",partition="0"'
    more = [
        (f"zbroker_partition_high_watermark{{{place}}}", "0+100x40"),
        (f'zbroker_group_lag{{{place},group="once:ovens:room1.csv"}}', "0+100x40"),
    ]
    firing(tmp_path, [], {40: ""}, more=more)


def test_a_daily_archive_is_behind_only_once_it_has_stopped(tmp_path):
    place = 'job="zbroker",topic="ovens",partition="0"'
    more = [
        (f"zbroker_partition_high_watermark{{{place}}}", "9000+100x60"),
        (f'zbroker_group_lag{{{place},group="archive"}}', "9000+100x60"),
        (f'zbroker_group_waiting_records{{{place},group="archive"}}', "8500+100x40 stale"),
    ]
    firing(tmp_path, [], {40: "", 48: "GroupBehind"}, more=more)


def test_a_dead_node_is_critical_after_two_minutes(seen, tmp_path):
    firing(tmp_path, seen.degraded, {1: "", 3: "Unhealthy NodeUnreachable"})


def test_alerts_on_series_that_only_trouble_brings(seen, tmp_path):
    assert "disk_full_in_seconds" in NODE_METRICS
    more = [
        ('zbroker_disk_full_in_seconds{job="zbroker"}', "80000-60x40"),
        ('zbroker_finding_unhealthy{job="zbroker",code="one_copy"}', "0+0x40"),
        ('zbroker_finding_unhealthy{job="zbroker",code="not_in_sync",subject="node2"}', "1+0x40"),
        ('zbroker_finding{job="zbroker",code="not_in_sync",subject="node2"}', "1+0x40"),
    ]
    expected = {14: "", 16: "DiskFillingUp Finding", 31: "DiskFillingUp Finding NotInSync"}
    firing(tmp_path, seen.healthy, expected, CAUGHT_UP, more)


def test_alerts_on_the_series_of_queues(seen, tmp_path):
    more = [
        ('zbroker_queue_jobs{job="zbroker",queue="mail",state="waiting"}', "3+0x40"),
        ('zbroker_queue_workers{job="zbroker",queue="mail"}', "1+0x9 0+0x30"),
        ('zbroker_queue_oldest_lease_seconds{job="zbroker",queue="resize"}', "1800+60x40"),
    ]
    expected = {24: "", 26: "QueueWithoutWorkers", 32: "QueueWithoutWorkers JobHangs"}
    firing(tmp_path, seen.healthy, expected, CAUGHT_UP, more)


def test_alerts_on_the_series_of_services(tmp_path):
    more = [
        ('zbroker_service_restarts_total{job="zbroker",service="camera"}', "0+1x40"),
        ('zbroker_service_bridge_idle_seconds{job="zbroker",service="sensors",bridge="sensors"}', "1800+60x40"),
    ]
    firing(tmp_path, [], {5: "", 15: "ServiceRestarts", 32: "ServiceRestarts BridgeIdle"}, more=more)


@pytest.mark.parametrize("code", ["service_failing", "service_not_running"])
@pytest.mark.parametrize(
    ("unhealthy", "expected"), [(1, {3: "Unhealthy", 16: "Unhealthy"}), (0, {3: "", 16: "Finding"})]
)
def test_the_finding_of_a_scheduled_service_is_only_a_warning(tmp_path, code, unhealthy, expected):
    labels = f'{{job="zbroker",code="{code}",subject="nightly"}}'
    more = [(f"zbroker_finding{labels}", "1+0x40"), (f"zbroker_finding_unhealthy{labels}", f"{unhealthy}+0x40")]
    firing(tmp_path, [], expected, more=more)


def test_prometheus_takes_the_files_as_they_are_and_runs_every_rule(seen):
    promtool("check", "config", FOLDER / "prometheus.yml")
    assert [rule["health"] for rule in seen.rules] == ["ok"] * len(RULES)


def test_every_query_of_the_dashboard_has_an_answer(seen):
    assert seen.jobs == ["zbroker"]
    assert [title for title, series in seen.healthy_panels.items() if not series and title != "Findings"] == []
    for panel in DASHBOARD["panels"]:
        legend = set(re.findall(r"{{(\w+)}}", panel["targets"][0].get("legendFormat", "")))
        assert all(legend <= labels.keys() for labels, _ in seen.healthy_panels[panel["title"]]), panel["title"]


def test_the_dashboard_shows_what_happened(seen):
    def values(title):
        return [sum(value for _, value in panels[title]) for panels in (seen.healthy_panels, seen.degraded_panels)]

    assert (values("Nodes serving"), values("Nodes unreachable"), values("Can lose")) == ([3, 2], [0, 1], [1, 0])
    assert values("Partitions not in sync")[0] == 0 < values("Partitions not in sync")[1]
    assert seen.healthy_panels["Lag of groups"] == [({"group": "alarms", "topic": "ovens"}, 7)]
    assert [labels for labels, _ in seen.healthy_panels["Records a second"]] == [{"topic": "ovens"}]
    assert ({"code": "node_down", "subject": "node3"}, 1) in seen.degraded_panels["Findings"]


def test_the_page_lists_every_alert():
    page = (FOLDER.parents[1] / "docs/reference/monitoring.md").read_text(encoding="utf-8")
    assert set(re.findall(r"Zbroker[A-Z]\w+", page)) == {rule["alert"] for rule in RULES if "alert" in rule}
