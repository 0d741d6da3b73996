"""`mqtt:` in a node's file, and `mqtt_routes:` in the cluster's."""

from __future__ import annotations

import re

import pytest
from click.testing import CliRunner

from zbroker.base.units import Address
from zbroker.cli.commands.node import _plain_ports, write_configs
from zbroker.cli.root import cli
from zbroker.errors import ConfigError
from zbroker.node import config
from zbroker.shared.mqtt.routes import Route

KEY = "  key: cluster.key\n"


def text_of(own="", shared="", nodes="a: 127.0.0.1:5550"):
    return f"node: a\ndata: data\n{own}\ncluster:\n  name: lab\n  nodes: {{{nodes}}}\n{shared}"


def load(*parts, **more):
    return config.loads(text_of(*parts, **more), "/srv/a/node.yaml")


def test_one_line_starts_a_server_and_no_line_starts_none():
    assert load().mqtt is None
    server = load("mqtt: localhost:1883").mqtt
    assert (server.addresses, server.key, server.routes) == ([Address("127.0.0.1", 1883)], "", ())


def test_the_settings_for_pages_and_odd_devices_reach_the_server():
    lines = [
        "mqtt:", "tls_listen: 0.0.0.0:8883", "tls_cert: a.pem", "tls_rsa_key_exchange: true", "anonymous: guest",
        "anonymous_logins: [DVES_USER, 1234]", "websocket_origins: [HTTP://Hmi.example:80/, https://hmi:8443]",
    ]  # fmt: skip
    server = load("\n  ".join(lines), KEY).mqtt
    assert (server.tls_rsa_key_exchange, server.anonymous_logins) == (True, ("DVES_USER", "1234"))
    assert server.websocket_origins == ("http://hmi.example", "https://hmi:8443")


def test_of_several_addresses_standbys_get_one_that_they_can_reach():
    lists = "listen: [127.0.0.1:9001, 127.0.0.1:1883, 192.0.2.1:1883], tls_listen: [0.0.0.0:8883, 0.0.0.0:8884]"
    loaded = load(f"mqtt: {{{lists}, tls_cert: a}}", KEY, nodes="a: 192.0.2.1:5550, b: 192.0.2.2:5550")
    assert [address.port for address in loaded.mqtt.addresses] == [1883, 9001, 1883, 8883, 8884]
    assert loaded.mqtt.listen == Address("192.0.2.1", 1883)
    assert "MQTT" not in loaded.warning


def test_the_long_form_and_the_routes_reach_the_server():
    long_form = "mqtt: {tls_listen: '0.0.0.0:8883', tls_cert: mqtt.pem, tls_key: tls.key, anonymous: guest}"
    loaded = load(long_form, f"{KEY}  mqtt_routes:\n    valves/#: commands\n    '#': readings")
    server = loaded.mqtt
    assert (server.listen, server.tls_listen, server.anonymous) == (None, Address("0.0.0.0", 8883), "guest")
    assert (server.tls_cert, server.tls_key, server.key) == ("/srv/a/mqtt.pem", "/srv/a/tls.key", "/srv/a/cluster.key")
    assert server.routes == (Route("valves/#", "commands"), Route("#", "readings"))
    assert loaded.cluster.to_strings()["mqtt_routes"] == "valves/#: commands, #: readings"


@pytest.mark.parametrize(
    ("own", "shared", "problem"),
    [
        ("mqtt: 1883", "", "such as 127.0.0.1:1883"),
        ("mqtt: true", "", "such as 0.0.0.0:1883"),
        ("mqtt:", "", "found nothing, expected HOST:PORT"),
        ("mqtt: mqtt://0.0.0.0:1883", KEY, "with nothing before it"),
        ("mqtt: hall.lan:1883", KEY, "a numeric address"),
        ("mqtt: 0.0.0.0:1883", "", "there is no key"),
        ("mqtt: {tls_listen: '0.0.0.0:8883', tls_cert: a}", "", "there is no key"),
        ("mqtt: 127.0.0.1:5551", "", "needs for itself"),
        ("mqtt: 127.0.0.1:5595\nplain: 127.0.0.1:5595", "", "that of 'plain'"),
        ("mqtt: 127.0.0.1:9092\nkafka: 127.0.0.1:9092", "", "that of 'kafka'"),
        ("mqqt: 127.0.0.1:1883", "", "did you mean 'mqtt'"),
        ("mqtt: {listen: []}", "", "found an empty list"),
        ("mqtt: [127.0.0.1:1883, 9001]", "", "such as 127.0.0.1:9001"),
        ("mqtt: [127.0.0.1:1883, 0.0.0.0:9001]", "", "there is no key"),
        ("mqtt: [127.0.0.1:1883, 0.0.0.0:1883]", KEY, "which overlap"),
        ("mqtt: {listen: [127.0.0.1:1, 127.0.0.1:2], tls_listen: [127.0.0.1:2], tls_cert: a}", "", "expected two"),
        ("mqtt: {}", "", "'listen' is missing"),
        ("mqtt: {port: 1883}", "", "'listen: 0.0.0.0:1883'"),
        ("mqtt: {listener: '0.0.0.0:1883'}", "", "did you mean 'listen'"),
        ("mqtt: {routes: {a: b}}", "", "'mqtt_routes' beside the cluster's name"),
        ("mqtt_routes: {a: b}", "", "beside the cluster's name"),
        ("", "  mqtt: 0.0.0.0:1883", "in each node's file"),
        ("mqtt: {listen: '127.0.0.1:1', tls_cert: a.pem}", "", "add 'tls_listen"),
        ("mqtt: {tls_listen: '127.0.0.1:1'}", "", "without 'tls_cert'"),
        ("mqtt: {listen: '127.0.0.1:1', tls_listen: '127.0.0.1:1', tls_cert: a}", "", "expected two"),
        ("mqtt: {listen: '127.0.0.1:1', anonymous: true}", KEY, "such as guest"),
        ("mqtt: {listen: '127.0.0.1:1', anonymous: admin}", KEY, "neither admin nor anonymous"),
        ("mqtt: {listen: '127.0.0.1:1', anonymous: guest}", "", "has no users"),
        ("mqtt: {listen: '127.0.0.1:1', allow_anonymous: true}", KEY, "'anonymous: USER'"),
        ("mqtt: {listen: '127.0.0.1:1', anonymous_logins: [DVES_USER]}", KEY, "'anonymous: guest'"),
        ("mqtt: {listen: '127.0.0.1:1', anonymous_logins: [DVES_USER]}", "", "lets every login in"),
        ("mqtt: {listen: '127.0.0.1:1', anonymous_logins: DVES_USER}", KEY, "such as [DVES_USER]"),
        ("mqtt: {listen: '127.0.0.1:1', tls_rsa_key_exchange: true}", "", "without TLS"),
        ("mqtt: {listen: '127.0.0.1:1', websockets: true}", "", "'websocket_origins: [http://HOST]'"),
        ("mqtt: {listen: '127.0.0.1:1', websocket_origins: true}", "", "such as [http://hmi.example]"),
        ("mqtt: {listen: '127.0.0.1:1', websocket_origins: ['*']}", "", "a scheme and a host"),
        ("mqtt: {listen: '127.0.0.1:1', websocket_origins: [http://hmi/a.html]}", "", "without a path"),
        ("", "  mqtt_routes:\n    #: readings", "needs quotes"),
        ("", "  mqtt_routes:\n    - plant/#: readings", "found a list, expected lines such as"),
        ("", "  mqtt_routes:\n    readings: plant/#", "the MQTT filter comes first"),
        ("", "  mqtt_routes:\n    plant/*: readings", "+ for one level"),
        ("", "  mqtt_routes:\n    plant#: readings", "whole last level"),
        ("", "  mqtt_routes:\n    plant/#: topic:readings", "found topic name"),
        ("", "  mqtt_routes:\n    plant/#: _mqtt", "keeps its sessions there"),
        ("", "  mqtt_routes:\n    plant/#: __groups", "the system's own"),
        ("", "  mqtt_routes:\n    plant/#: readings\n    plant/+/alarm: alarms", "would never be used"),
    ],
)
def test_a_mistake_is_named_with_its_place_and_a_way_out(own, shared, problem):
    with pytest.raises(ConfigError, match=rf"node\.yaml:\d+:\d+: .*{re.escape(problem)}"):
        load(own, shared)


def test_routes_that_a_node_could_not_send_are_refused():
    routes = "".join(f"    {number:0250}/#: readings\n" for number in range(70))
    with pytest.raises(ConfigError, match="join routes"):
        load("", f"  mqtt_routes:\n{routes}")


@pytest.mark.parametrize(
    ("listen", "nodes", "is_unreachable"),
    [
        ("0.0.0.0", "a: 192.0.2.1:5550, b: 192.0.2.2:5550", False),
        ("192.0.2.1", "a: 192.0.2.1:5550, b: 192.0.2.2:5550", False),
        ("127.0.0.1", "a: 192.0.2.1:5550, b: 192.0.2.2:5550", True),
        ("198.51.100.1", "a: 192.0.2.1:5550, b: 192.0.2.2:5550", True),
        ("198.51.100.1", "a: 192.0.2.1:5550", False),
        ("0.0.0.0", "a: '[2001:db8::1]:5550', b: '[2001:db8::2]:5550'", True),
        ("192.0.2.1", "a: hall.lan:5550, b: store.lan:5550", False),
        ("127.0.0.1", "a: hall.lan:5550, b: store.lan:5550", True),
        ("127.0.0.1", "a: 127.0.0.1:5550, b: 127.0.0.1:5560", False),
    ],
)
def test_a_server_that_other_nodes_cannot_reach_gets_a_warning(listen, nodes, is_unreachable):
    warning = load(f"mqtt: {listen}:1883", KEY, nodes=nodes).warning
    assert ("pass their MQTT clients on" in warning) == is_unreachable


@pytest.mark.keyless("the file has no key")
def test_config_check_names_the_topics_and_tries_the_certificate(tmp_path):
    def check(own):
        (tmp_path / "node.yaml").write_text(text_of(own, "  mqtt_routes: {plant/#: readings}"))
        return CliRunner().invoke(cli, ["config", "check", str(tmp_path / "node.yaml")])

    assert "on 127.0.0.1:1883, and needs the topics mqtt, readings, _mqtt\n" in check("mqtt: 127.0.0.1:1883").output
    refused = check("mqtt: {tls_listen: '127.0.0.1:8883', tls_cert: gone.pem}")
    assert refused.exit_code
    assert "gone.pem: expected a certificate" in refused.output


@pytest.mark.parametrize("has_option", [False, True])
def test_cluster_init_gives_each_node_a_port_on_request(tmp_path, has_option):
    words = ["cluster", "init", str(tmp_path), "--node=a=192.0.2.1", "--processes=2", *["--mqtt"] * has_option]
    assert CliRunner().invoke(cli, words).exit_code == 0
    assert (config.load(tmp_path / "a-1/node.yaml").mqtt is not None) == has_option
    for file in tmp_path.glob("*/*.yaml"):
        file.write_text(file.read_text().replace("# mqtt", "mqtt"))
    servers = [config.load(tmp_path / node / "node.yaml").mqtt for node in ("a-1", "a-2")]
    assert [str(server.listen) for server in servers] == ["0.0.0.0:1883", "0.0.0.0:1884"]
    assert servers[0].routes == (Route("plant/#", "readings"),)


def test_dev_gives_each_node_a_port_and_the_routes_in_their_order(tmp_path):
    routes = (Route("z/ü/#", "b"), Route("#", "a"))
    plain = _plain_ports(2, 5550, None, None, 5595)
    files = write_configs(tmp_path, 2, 5550, plain=plain, mqtt=5595, mqtt_routes=routes)
    servers = [config.load(file).mqtt for file in files.values()]
    assert [(server.listen.port, server.routes) for server in servers] == [(5595, routes), (5596, routes)]
