"""What the pages show while nodes, a bridge's target or the console itself are away."""

import contextlib
import re

import pytest
from operations.console.stored_views import store_view
from services.plant_files import set_services
from support.patience import PATIENCE

from zbroker import Admin, Producer
from zbroker.testing.console import ConsoleProcess
from zbroker.testing.nodes import ClusterProcesses, NodeProcess, free_ports, wait_for

pytestmark = pytest.mark.slow

GOOD_NEWS = ".good:not(.events *, .node *, [aria-label=Nodes] *)"
"""A node that answers is up, and the time line is history."""


def test_the_flow_keeps_a_view_without_its_input_and_a_bridge_without_its_target(person, tmp_path):
    def feeds(part):
        person.page.goto(f"{console.url}/flow?part={part}")
        return "[aria-label=Feeds]"

    node = NodeProcess(tmp_path, topics={"fsync": "never"})
    with contextlib.ExitStack() as stack:
        stack.callback(node.close)
        node.start(PATIENCE)
        with Admin(node.servers, PATIENCE) as admin:
            admin.create_topics(["sales", "orders"])
            for view in ("totals", "retired"):
                store_view(node.servers, admin, view, "sales")
            admin.delete_topic("sales")
        node.stop()
        services = {
            "totals": {"zbroker": "view run totals 'select count(*) from sales'"},
            "export": {"zbroker": f"bridge topic:orders mqtt://127.0.0.1:{free_ports(1)}/orders --group export"},
        }
        set_services(node, services)
        stack.callback(node.stop)  # which ends the services too
        node.start(PATIENCE)
        console = stack.enter_context(ConsoleProcess(tmp_path, node.servers))
        with Admin(node.servers, PATIENCE) as admin:
            wait_for(lambda: "view_failing" in [one.code for one in admin.cluster().findings], PATIENCE, "the view")
            wait_for(lambda: any(one.bridges for one in admin.services()), PATIENCE, "the bridge")
        person.visit(console, "/flow")
        person.sees(re.compile(r"sales topic.*missing"), "[aria-label='Needs a look']")
        person.sees(re.compile(r"retired view\s*■ stopped"), "[aria-label='Needs a look']")
        person.look("flow-missing")
        person.sees(re.compile(r"totals view\s*◆ problem.*totals topic"), feeds("topic:sales"))
        person.sees("retired topic", feeds("group:retired"))
        person.sees("export bridge", feeds("topic:orders"))
        person.page.goto("about:blank")


def test_no_page_looks_healthy_without_a_quorum_or_without_the_console(person, tmp_path):
    page = person.page
    with ClusterProcesses(tmp_path, topics={"fsync": "never"}) as cluster:
        cluster.admin.create_topic("sales", 1, 3)
        with Producer(cluster.servers) as producer:
            producer.send("sales", '{"sold": 1}')
        with ConsoleProcess(tmp_path, cluster.servers) as console:
            person.visit(console, "/topic?name=sales&tab=plot")
            person.sees("live", ".toolbar .good")
            person.sees("in sync", ".tabs .good")
        person.sees("offline", ".top")
        assert page.locator(".good").all_inner_texts() == []
        person.look("offline")
        person.follow("Mesh")
        person.sees("Unknown", ".figures")
        assert page.locator(".good:not(.events *)").all_inner_texts() == []

        with ConsoleProcess(tmp_path, cluster.servers) as console:
            person.visit(console, "/topic?name=sales&tab=plot")
            person.sees("live", ".toolbar .good")
            # The topic's leader survives, and nobody can tell it that its followers are gone.
            # Between two kills, the remaining majority could take the first node out of the in-sync replicas.
            followers = cluster.nodes.keys() - {cluster.leader_of("sales")}
            for end in (cluster.freeze, cluster.kill):
                for name in followers:
                    end(name)
            person.sees("no controller", ".top")
            assert page.locator(GOOD_NEWS).all_inner_texts() == []
            for title in ("Mesh", "Flow", "Groups", "Queues", "Services", "Clients", "Cluster", "Topics"):
                page.get_by_role("navigation", name="Pages").get_by_text(title).click()
                person.sees(title, "nav [aria-current]")
                person.sees("The cluster has no controller", "[role=alert]")
                assert page.locator(GOOD_NEWS).all_inner_texts() == [], title
            person.sees(re.compile(r"sales\s*unknown"), "tbody")
            person.look("no-quorum")
            page.goto("about:blank")
