"""The guides to MQTT run as a reader types them, but for addresses and ports."""

from __future__ import annotations

import contextlib
import http.server
import re
import subprocess
import textwrap
import threading

import pytest
import yaml
from docs.pages import DOCS
from docs.test_tutorial import Reader, matches, plant_block, steps
from support.bridges import Mosquitto, stored
from support.mqtt_devices import connected, publish, publish_at_any, subscribe
from support.patience import PATIENCE
from support.tools import need

from zbroker.node import config
from zbroker.shared.mqtt.routes import topic_for
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import free_ports, running_node, wait_for

PAGES = ("mqtt", "mqtt-security", "mqtt-cluster", "mosquitto")
GUIDE = "".join((DOCS / f"guides/{name}.md").read_text(encoding="utf-8") for name in PAGES)
BLOCKS = [(kind, textwrap.dedent(text)) for kind, text in re.findall(r"```(\w+)\n(.*?) *```", GUIDE, re.DOTALL)]

pytestmark = pytest.mark.keyless("a reader makes the keys")


def block(word):
    (found,) = [text for _, text in BLOCKS if word in text]
    return found


DEVICE_ROUTES = block("# Tasmota")
PLANT_ROUTES = plant_block("mqtt_routes").partition("services:")[0]


@pytest.fixture
def reader(tmp_path):
    need("mosquitto_pub")
    with contextlib.closing(Reader(tmp_path)) as reader:
        yield reader


@pytest.mark.processes
def test_the_sessions_run_to_their_end(reader):
    port = free_ports(1)
    for step in steps(GUIDE):
        command = re.sub(r"^mosquitto_.ub", rf"\g<0> -p {port}", step.command).replace("--mqtt", f"--mqtt {port}")
        printed = reader.type(command)
        assert matches(step.output, printed), f"$ {step.command}\n{printed}"


def server_with(routes, line="mqtt: 0.0.0.0:1883"):
    cluster = "node: a\ndata: a\ncluster:\n  name: a\n  key: a.key\n  nodes: {a: 192.168.1.11:5550}\n"
    return config.loads(cluster + textwrap.indent(routes, "  ") + line).mqtt


def test_all_settings_are_taken():
    lines = [text for kind, text in BLOCKS if kind == "yaml" and text.startswith("mqtt:")]
    assert [len(server_with(block("valves/#"), line).routes) for line in lines] == [2] * 6


def test_the_copy_needs_no_bridge_with_mqtt_5_which_mosquitto_1_6_lacks():
    assert re.findall(r"bridge_protocol_version (\w+)", block("cat > copy.conf")) == ["mqttv311"]


@pytest.mark.parametrize(
    ("routes", "topic", "keys"),
    [
        (DEVICE_ROUTES, "tasmota", "tele/a/SENSOR"),
        (DEVICE_ROUTES, "shelly", "shellies/a/relay/0/power shellies/a/relay/0/energy a/status/switch:0"),
        (DEVICE_ROUTES, "shelly", "shellies/a/emeter/0/total a/status/emdata:0"),
        (DEVICE_ROUTES, "zigbee", "zigbee2mqtt/a zigbee2mqtt/kitchen/freezer"),
        (DEVICE_ROUTES, "presence", "tele/a/LWT shellies/a/online a/online zigbee2mqtt/a/availability"),
        (DEVICE_ROUTES, "presence", "zigbee2mqtt/bridge/state"),
        (DEVICE_ROUTES, "commands", "cmnd/a/POWER shellies/a/relay/0/command a/rpc zigbee2mqtt/a/set"),
        (DEVICE_ROUTES, "mqtt", "tele/a/INFO1 stat/a/RESULT shellies/announce a/events/rpc zigbee2mqtt/doorbell"),
        (PLANT_ROUTES, "readings", "plant/oven-1"),
        (PLANT_ROUTES, "mqtt", "plant/oven-1/status"),
    ],
    ids=lambda text: text.split()[0],
)
def test_only_periodic_readings_are_routed_to_the_watched_topic(routes, topic, keys):
    server = server_with(routes)
    assert {topic_for(server.routes, key) for key in keys.split()} == {topic}


def test_one_users_forbidden_messages_are_delivered(reader, tmp_path):
    reference = (DOCS / "reference/mqtt.md").read_text(encoding="utf-8")
    [command] = re.findall(r"```sh\n(zbroker consume _mqtt.forbidden.*?)```", reference, re.DOTALL)
    cluster_key(tmp_path / "cluster.key").write()
    with running_node(tmp_path / "node", key=tmp_path / "cluster.key", mqtt={}) as node:
        node.start_mqtt(PATIENCE)
        reader.type(f"export ZBROKER_KEY={node.key}")
        reader.type(f"export ZBROKER_SERVERS={node.servers}")
        for user, message in (("meter1", ("lab/meter1/kwh", b"7")), ("meter2", ("valves/1", b"open"))):
            reader.run(f"zbroker user add {user} --publish 'typo/#' && zbroker user password {user} > password")
            publish_at_any([node.mqtt], (user, (tmp_path / "password").read_text().strip()), [message])
        reader.run(command)
        assert (
            reader.run("zbroker consume mqtt --from earliest --until-end --format '%k %v\\n'") == "lab/meter1/kwh 7\n"
        )


def retained_at(address, login=()):
    """Returns a broker's retained messages. They come before a message that is published after the subscription."""
    received = []
    with connected(address, login, received=received) as client:
        subscribe(client, "#")
        publish(client, [("end", b"")])
        wait_for(lambda: ("end", b"") in received, PATIENCE, "the retained messages")
    return {topic: payload for topic, payload in received if payload}


@contextlib.contextmanager
def device_with_a_will(name, port, *options):
    will = ["--will-topic", f"tele/{name}/LWT", "--will-payload", "Offline", "--will-retain"]
    command = ["mosquitto_sub", "-p", str(port), "-t", "settings/limit", *will, *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as device:
        try:
            assert device.stdout.readline() == b"220\n"
            announce = ["-p", str(port), "-q", "1", "-r", "-t", f"tele/{name}/LWT", "-m", "Online", *options]
            subprocess.run(["mosquitto_pub", *announce], check=True, timeout=PATIENCE)
            yield
        finally:
            device.kill()


@pytest.mark.long
def test_a_plant_moves_from_mosquitto_and_uses_tls(reader, tmp_path):
    def run(word, *changes):
        text = block(word).replace("192.168.1.11", "127.0.0.1")
        for old, new in changes:
            assert old in text
            text = text.replace(old, new)
        if "-W 3" in text:  # `mosquitto_sub -W` ends with an error, so only the output counts
            text = f"set +e +o pipefail\n{text}true"
        return reader.run(text)

    need("openssl")
    run("openssl")
    reader.run("mosquitto_passwd -c -b passwd oven1 secret && mosquitto_passwd -b passwd spare secret")
    reader.run("echo secret > oven1.password")
    cluster_key(tmp_path / "cluster.key").write()
    shown = yaml.safe_load(block("tls_listen"))["mqtt"]
    files = {name: str(tmp_path / shown[name]) for name in ("tls_cert", "tls_key")}
    with running_node(tmp_path / "node", key=tmp_path / "cluster.key", mqtt=files) as node:
        node.start_mqtt(PATIENCE)
        port = node.mqtt.rpartition(":")[2]
        reader.type(f"export ZBROKER_KEY={node.key}")
        reader.type(f"export ZBROKER_SERVERS={node.servers}")
        run("--import", ("sudo cat /etc/mosquitto/", "cat "))
        (tmp_path / "resources.yaml").write_text(block("spare:"))
        reader.run("zbroker apply resources.yaml")
        assert not (tmp_path / "keys").exists()

        # More messages than Mosquitto queues by default.
        states = {f"states/Büro {number}": b"\0\xff\n%d" % number for number in range(1200)} | {
            "settings/limit": b"220"
        }
        with Mosquitto(tmp_path) as old:
            with connected(f"127.0.0.1:{old.port}") as client:
                sent = [client.publish(topic, payload, qos=1, retain=True) for topic, payload in states.items()]
                wait_for(lambda: all(each.is_published() for each in sent), PATIENCE, "the retained messages")
            with device_with_a_will("oven1", old.port), device_with_a_will("lost", old.port):
                old.stop()
        states |= {"tele/oven1/LWT": b"Offline", "tele/lost/LWT": b"Offline"}

        ports = [("1883", port), ("1885", str(free_ports(1)))]
        run("cat > copy.conf", *ports, ("/var/lib/mosquitto/", f"{tmp_path}/\nuser root"))
        password = re.search(r"remote_password (\w+)", (tmp_path / "copy.conf").read_text())[1]
        mover = ("mover", password)
        reader.type(f"export PASSWORD={password}")
        with subprocess.Popen([old.program, "-c", tmp_path / "copy.conf"]) as copier:
            try:
                wait_for(lambda: retained_at(node.mqtt, mover) == states, PATIENCE, "the copy")
                wait_for(lambda: f"copied {len(states)}" in run("retained.txt", *ports), PATIENCE, "the comparison")
            finally:
                copier.terminate()

        with device_with_a_will("oven1", port, "-u", "oven1", "-P", "secret"):
            missing = wait_for(lambda: re.findall(r"tele/.*", run("grep -aiE", ports[0])), PATIENCE, "a missing device")
            assert missing == ["tele/lost/LWT Offline"]

            as_mover = ("mosquitto_sub", f"mosquitto_sub -p {port} -u mover -P $PASSWORD")

            def list_and_clear():
                listed = run("--remove-retained", as_mover, ("'#'", "'settings/#'"), ("plug1", "lost"))
                return "settings/limit 220" in listed and "tele/lost/LWT" not in retained_at(node.mqtt, mover)

            wait_for(list_and_clear, PATIENCE, "the list")  # on a busy machine, a command may time out too early
            retire = plant_block("mqtt.retain").replace("plant/oven-7", "settings/limit")
            reader.run(retire.replace("readings", "mqtt"))
            del states["tele/lost/LWT"], states["settings/limit"]
            states["tele/oven1/LWT"] = b"Online"
            wait_for(lambda: retained_at(node.mqtt, mover) == states, PATIENCE, "the cleared messages")

        run("--cafile", ("8883", node.mqtt_tls.rpartition(":")[2]))
        assert b"182" in [record.value for record in stored(node.servers, "mqtt", key=node.key)]
        assert "forbidden" not in node.said()

        (tmp_path / "resources.yaml").write_text(re.sub(r".*mover.*", "", block("spare:")))
        reader.run("zbroker apply resources.yaml --yes")
        assert {user.name for user in node.admin.users() if user.password_hash} == {"oven1", "spare"}


@contextlib.contextmanager
def webhook():
    """Yields a notification URL, and the list of the bodies that it gets."""
    bodies = []

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            bodies.append(self.rfile.read(int(self.headers["content-length"])).decode())
            self.send_response(200)
            self.end_headers()

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"json://127.0.0.1:{server.server_port}", bodies
        finally:
            server.shutdown()


@pytest.mark.long
def test_a_will_is_sent_as_a_notification_and_is_no_silent_device(reader, tmp_path):
    pytest.importorskip("apprise")
    port = free_ports(1)
    with webhook() as (url, bodies):

        def is_told(pattern):
            return any(re.search(pattern, body) for body in bodies)

        def announce():
            reader.run(f"mosquitto_pub -p {port} -q 1 -r -t tele/plug1/LWT -m Online")
            return is_told("tele/plug1/LWT.*Online")

        options = re.search(r"`(--topic presence.*?)`", GUIDE)[1]
        service = {"zbroker": f"notify {url} --after 1s --silent tasmota=2s {options}"}
        (tmp_path / "cluster.yaml").write_text(DEVICE_ROUTES + yaml.safe_dump({"services": {"notify": service}}))
        (tmp_path / "resources.yaml").write_text("topics: {tasmota: , shelly: , zigbee: , presence: , commands: }")
        reader.type(f"zbroker dev --mqtt {port} --services cluster.yaml")
        reader.run(f"mosquitto_pub -p {port} -q 1 -r -t settings/limit -m 220")
        wait_for(announce, PATIENCE, "the first notification")  # records from before the command's start are skipped
        with device_with_a_will("plug1", port):
            reader.run(f"mosquitto_pub -p {port} -q 1 -t tele/plug1/SENSOR -m 40")
            wait_for(lambda: is_told("SENSOR has not written"), PATIENCE, "the silence of the readings")
        wait_for(lambda: is_told("tele/plug1/LWT.*Offline"), PATIENCE, "the will")
        assert not is_told("LWT has not written")

        reader.run(block('"value": null').replace("LWT", "SENSOR"))
        wait_for(lambda: is_told("No longer watched: tele/plug1/SENSOR"), PATIENCE, "the end of the silence")
