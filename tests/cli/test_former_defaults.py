"""`cluster finish-upgrade` lists what still loses records by a former default, and its commands work."""

from support.command_line import CommandLine

from zbroker.testing.nodes import ClusterProcesses, running_node

zbroker = CommandLine()


def commands(servers):
    lines = zbroker("cluster finish-upgrade --servers", servers).splitlines()
    return [line.removeprefix("zbroker ") for line in lines if line.startswith("zbroker ")]


def test_the_listed_commands_lift_the_former_defaults_and_nothing_else(tmp_path):
    with running_node(tmp_path) as node:
        admin = node.admin
        admin.create_topics(["sales", "photos", "celery.celery"], retention="7d")
        admin.create_topic("month", retention="30d")
        admin.create_topic("table", retention="7d", cleanup="compact")
        admin.declare_queue("resize", "photos", keep_dead="14d")
        admin.declare_queue("celery.celery", "celery.celery", keep_dead="1d")
        admin.create_topic("shop-control", retention="1h")
        for topics in ["dramatiq.default"], ["shop.mail", "shop.mail.p1"], ["jobs.pdf"]:
            admin.create_topics(topics, retention="7d")
            admin.declare_queue(topics[0], *topics)
        found = commands(node.servers)
        assert found == [
            "topic alter sales --set retention=forever",
            "topic alter jobs.pdf photos --set retention=forever",
            "queue declare resize --set keep_dead=forever",
        ]
        assert admin.describe_topic("sales").settings["retention"] == "7d"
        for command in found:
            zbroker(f"{command} --servers", node.servers)
        assert commands(node.servers) == []


def test_single_replicas_are_listed_where_there_are_more_machines(tmp_path):
    with ClusterProcesses(tmp_path) as cluster:
        cluster.admin.create_topic("old", replicas=1)
        cluster.admin.create_topic("new")
        (command,) = commands(cluster.servers)
        assert command == "topic alter old --replicas 3"
        zbroker(f"{command} --servers", cluster.servers)
        assert commands(cluster.servers) == []
