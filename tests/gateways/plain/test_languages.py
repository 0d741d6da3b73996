"""The clients in examples/plain write and read at once on three nodes with keys, while nodes and members fail."""

from __future__ import annotations

import contextlib
import itertools
import re
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import zmq
from gateways.plain.languages import EXAMPLES, LANGUAGES, Example, copy_examples, prepare, signal_with_children
from support.bridges import stored
from support.patience import PATIENCE

from zbroker import Producer
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import ClusterProcesses, free_ports, running_node, wait_for

pytestmark = [pytest.mark.processes, pytest.mark.tools, pytest.mark.timeout(900)]

CHEAPEST = ("c", "cpp", "javascript")
REPLY_RECORDS = 5
ROUND_RECORDS = 20
WITH_ALL_MODES = ("c", "cpp", "go", "java", "javascript", "rust")
TIMEOUT_S = 3
"""How long an example waits for a node that stays connected."""


class Workshop(contextlib.ExitStack):
    """A cluster, and for each language a topic and a group of that name.

    Each node stands for a machine, which also has a local port for the libraries without CURVE.
    """

    def __init__(self, folder, examples, languages):
        super().__init__()
        self.folder = folder
        self.examples = examples
        self.languages = languages
        self.admin_key = folder / "cluster.key"
        self.key = folder / "device.key"
        cluster_key(self.admin_key).write()
        self.cluster = ClusterProcesses(folder, session_timeout="3s", key=self.admin_key, plain=True)
        self.known_nodes = list(self.cluster.nodes)
        self.sent = []
        self.writers = {}
        self.readers = {language: [] for language in languages}
        self._local_addresses = {name: f"127.0.0.1:{free_ports(1)}" for name in self.cluster.nodes}
        self._local_ports = {}
        self._numbers = itertools.count()

    def open(self):
        self.enter_context(self.cluster).wait_until_healed(PATIENCE)
        for language in self.languages:
            self.cluster.admin.create_topic(language, partitions=3)
        self.cluster.admin.add_user("device", self.key, read=self.languages, write=self.languages, group=self.languages)
        for name in self.cluster.nodes:
            self._start_local_port(name)

    # Machines ---

    def _start_local_port(self, name):
        if all(LANGUAGES[language].has_curve for language in self.languages):
            return
        options = ["--listen", self._local_addresses[name], "--servers", self.cluster.servers, "--key", self.key]
        port = self.enter_context(subprocess.Popen([sys.executable, "-m", "zbroker", "plain", *options]))
        self.callback(port.kill)
        self._local_ports[name] = port

    def signal_machine(self, name, number):
        signal_with_children(self.cluster.nodes[name].pid, number)
        if name in self._local_ports:
            self._local_ports[name].send_signal(number)

    @contextlib.contextmanager
    def killed(self, name):
        self.signal_machine(name, signal.SIGKILL)
        yield
        self.cluster.restart(name, PATIENCE)
        self._start_local_port(name)
        self.cluster.wait_until_healed(PATIENCE)

    @contextlib.contextmanager
    def frozen(self, name):
        self.signal_machine(name, signal.SIGSTOP)
        try:
            yield
        finally:
            self.signal_machine(name, signal.SIGCONT)

    # Clients ---

    def start(self, language, mode, *arguments):
        addresses = [self.cluster.nodes[name].plain for name in self.known_nodes]
        if not LANGUAGES[language].has_curve:
            addresses = [self._local_addresses[name] for name in self.known_nodes]
        output = self.folder / f"{language}-{mode}-{next(self._numbers)}.out"
        arguments = [mode, ",".join(addresses), *arguments]
        return self.enter_context(Example(language, self.examples, self.key, arguments, output))

    def start_writers(self):
        self.writers = {language: self.start(language, "write", language) for language in self.languages}

    def start_readers(self):
        # A member's successor that waited for the timeout would exceed the test's patience.
        options = ["name=desk", "from=earliest", f"max={REPLY_RECORDS}", f"timeout={2 * PATIENCE}"]
        for language, readers in self.readers.items():
            readers.append(self.start(language, "read", language, f"group={language}", *options))

    def send(self, lines):
        self.sent += lines
        for writer in self.writers.values():
            writer.process.stdin.write("".join(f"{line}\n" for line in lines).encode())

    def send_round(self):
        numbers = range(len(self.sent), len(self.sent) + ROUND_RECORDS)
        self.send([f"oven-{number % 7} {number} °C" for number in numbers])

    def received(self, language):
        return [line for reader in self.readers[language] for line in reader.printed()]

    def wait_until_received(self, lines):
        def has_received(language):
            for example in (self.writers[language], self.readers[language][-1]):
                assert example.process.poll() is None, f"{language}: {example.said()}"
            return set(lines) <= set(self.received(language))

        for language in self.languages:
            wait_for(lambda language=language: has_received(language), PATIENCE, f"the records in {language}")

    def get_busy(self):
        """Returns while requests are on their way."""
        self.send_round()
        self.wait_until_received([self.sent[-ROUND_RECORDS]])

    def catch_up(self):
        self.send_round()
        self.wait_until_received(self.sent)

    def has_committed_all(self, language):
        admin = self.cluster.admin
        return {one.partition: one.offset for one in admin.describe_group(language).offsets} == admin.offsets(language)


def by_key(lines):
    """Sorts lines by their key, and keeps each key's order."""
    return sorted(lines, key=lambda line: line.partition(" ")[0])


@pytest.fixture(scope="module")
def examples(tmp_path_factory):
    return copy_examples(tmp_path_factory.mktemp("languages") / "examples")


@pytest.fixture
def workshop(tmp_path, examples, languages):
    with Workshop(tmp_path, examples, languages) as workshop, ThreadPoolExecutor(3) as pool:
        builds = [pool.submit(prepare, language, examples) for language in languages]
        workshop.open()
        for build in builds:
            build.result()
        yield workshop


@pytest.mark.parametrize(
    ("languages", "killed_leaders"),
    [
        pytest.param(CHEAPEST, ["node1"], id="three"),
        pytest.param(tuple(LANGUAGES), ["node3", "node1"], id="all", marks=pytest.mark.long),
    ],
)
def test_no_record_is_lost_doubled_or_reordered(workshop, languages, killed_leaders):
    """The clients know only nodes that fail, so each client must change its node."""
    cluster = workshop.cluster
    workshop.known_nodes = [*killed_leaders, "node2"]
    workshop.start_writers()
    workshop.start_readers()
    workshop.send([" without a key", "without-a-value ", "long " + "%s\\n " * 2000])

    for name in killed_leaders:
        workshop.get_busy()
        assert name in {cluster.leader_of(language, partition) for language in languages for partition in range(3)}
        with workshop.killed(name):
            workshop.catch_up()

    workshop.get_busy()
    with workshop.frozen("node2"):
        workshop.catch_up()

    workshop.get_busy()
    for [reader] in workshop.readers.values():
        reader.kill()
    workshop.start_readers()
    workshop.catch_up()

    sent = by_key(workshop.sent)
    for language in languages:
        writer = workshop.writers[language]
        assert writer.finish() == 0, writer.said()
        assert re.search(r"^127\.0\.0\.1:\d+ \w", writer.said(), re.MULTILINE), language
        records = stored(cluster.servers, language, key=workshop.admin_key)
        assert by_key((b"%b %b" % (record.key or b"", record.value)).decode() for record in records) == sent, language
        received = workshop.received(language)
        assert by_key(dict.fromkeys(received)) == sent, language
        assert len(received) <= len(sent) + REPLY_RECORDS, f"{language} repeats more than one reply"
        for reader in workshop.readers[language]:
            assert len(set(reader.printed())) == len(reader.printed()), f"{language}: {reader.said()}"
        wait_for(lambda language=language: workshop.has_committed_all(language), PATIENCE, f"commits in {language}")
    for node in cluster.nodes.values():
        assert "Traceback" not in node.log.read_text()


def each(languages):
    """Runs a test for each language. Only C, which builds in a moment, does not wait for the long tests."""
    cases = [pytest.param(name, marks=[] if name == "c" else [pytest.mark.long]) for name in languages]
    return pytest.mark.parametrize("language", cases)


@pytest.fixture
def run(language, examples, tmp_path):
    """Starts the example with the given arguments."""
    prepare(language, examples)
    numbers = itertools.count()
    with contextlib.ExitStack() as stack:
        yield lambda *arguments, key="": stack.enter_context(
            Example(language, examples, key, arguments, tmp_path / f"{next(numbers)}.out")
        )


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("node"), plain=True, key="") as node:
        yield node


def output(example):
    assert example.finish() == 0, example.said()
    return example.printed()


@each(WITH_ALL_MODES)
def test_an_example_reads_a_range_changes_a_setting_and_works(language, run, node):
    topic, table = language, f"{language}-settings"
    node.admin.create_topic(topic, partitions=1)
    node.admin.create_topic(table, partitions=1, cleanup="compact")
    with Producer(node.servers, key="") as producer:
        producer.send(topic, "old", key="a", timestamp=int(time.time() - 3600) * 1000).result(PATIENCE)
        producer.send_many(topic, ["", "new"], ["b", "c"]).result(PATIENCE)
    assert output(run("recent", node.plain, topic)) == ["b ", "c new"]
    adders = [run("add", node.plain, table, "limit", "10") for _ in range(3)]
    assert sorted(map(output, adders)) == [["10"], ["20"], ["30"]]
    assert output(run("work", node.plain, topic, f"queue={language}", "until=empty")) == ["a old", "b ", "c new"]
    assert [(job.offset, job.error) for job in node.admin.jobs(language)] == [(1, "the job is empty")]


class FakePort(contextlib.ExitStack):
    """A port whose replies the test dictates. Frames are separated by `|`."""

    def __init__(self, address=None, key=None):
        super().__init__()
        self.address = address or f"127.0.0.1:{free_ports(1)}"
        self.socket = self.enter_context(self.enter_context(zmq.Context()).socket(zmq.REP))
        self.socket.linger = 0
        self.socket.rcvtimeo = PATIENCE * 1000
        if key:
            key.pair.serve(self.socket)
        self.socket.bind(f"tcp://{self.address}")

    def play(self, example, *dialogue):
        last_request = last_reply = None
        for request, reply in dialogue:
            while (received := b"|".join(self.socket.recv_multipart()).decode()) != request:
                # On a busy machine, a cold JVM decrypts a large reply for longer than the example waits.
                assert (received, "does not answer" in example.said()) == (last_request, True)
                self.socket.send_multipart(last_reply)
            last_request, last_reply = request, reply.encode().split(b"|")
            self.socket.send_multipart(last_reply)


@each(LANGUAGES)
def test_an_example_follows_each_kind_of_reply(run):
    with FakePort() as port:
        reader = run("read", port.address, "ovens", "max=2")
        port.play(
            reader,
            ("consume|ovens|max=2", "ok|c1"),
            ("fetch|c1", "warning|c2|deleted|a gap"),
            ("fetch|c2", "again|not_ready|an election"),
            ("fetch|c2", "ok|c3|0 1 5|k|" + "v" * 1_000_000 + "|0 2 5 deleted|k|"),
            ("fetch|c3", "ok|c4"),
            ("fetch|c4", "error|forbidden|no right"),
        )
        assert reader.finish() > 0
        assert reader.printed() == ["k " + "v" * 1_000_000, "k "]
        for sentence in ("a gap", "an election", "no right"):
            assert sentence in reader.said()
        reader = run("read", port.address, "ovens", "until=latest")
        port.play(reader, ("consume|ovens|until=latest", "ok|c1"), ("fetch|c1", "ok||0 1 5|k|last"))
        assert output(reader) == ["k last"]


@each(WITH_ALL_MODES)
def test_an_example_repeats_a_refused_change(run):
    with FakePort() as port:
        adder = run("add", port.address, "settings", "limit", "1")
        port.play(
            adder,
            ("ticket|settings", "ok|t1"),
            ("get|settings|limit", "ok|r1"),
            ("put|t1|limit|r1|1", "ok|t2"),
            ("get|settings|limit", "ok|r2|7"),
            ("put|t2|limit|r2|8", "ok|t3|r3"),
        )
        assert output(adder) == ["8"]


@each(LANGUAGES)
def test_an_example_notices_a_hang_up_without_waiting_for_its_timeout(run):
    with contextlib.ExitStack() as stack:
        ports = [stack.enter_context(FakePort()) for _ in range(2)]
        run("read", ",".join(port.address for port in ports), "ovens")

        def next_asked():
            [socket, *_], _, _ = zmq.select([port.socket for port in ports], [], [], PATIENCE)
            return next(port for port in ports if port.socket is socket)

        def is_noticed():
            """A busy machine may spoil any attempt, but an example that waits for its timeout fails all."""
            port = next_asked()
            port.socket.recv_multipart()
            port.socket.send_multipart([b"ok", b"c1"])
            replied_at = time.monotonic()
            port = next_asked()
            ports.remove(port)
            port.close()
            next_asked()
            ports.append(stack.enter_context(FakePort(port.address)))
            return time.monotonic() < replied_at + TIMEOUT_S / 2

        wait_for(is_noticed, PATIENCE, "a quick change of node")


@pytest.mark.long
@pytest.mark.parametrize("language", [name for name, language in LANGUAGES.items() if language.has_curve])
def test_an_example_reads_its_key_file_again_and_tries_each_cluster_key(run, tmp_path):
    key = cluster_key(tmp_path / "device.key")
    key.write()
    current, retired = key.path.read_text(), zmq.curve_keypair()[0].decode()
    key.path.write_text(re.sub(r"cluster: .*", f'cluster: ["{retired}"]', current))
    with FakePort(key=key) as port:
        reader = run("read", port.address, "ovens", key=key.path)
        wait_for(lambda: "check ZBROKER_KEY" in reader.said(), PATIENCE, "the hint")
        refreshed = tmp_path / "refreshed.key"
        refreshed.write_text(current.replace("cluster: [", f'cluster: ["{retired}", '))
        refreshed.replace(key.path)
        port.play(reader, ("consume|ovens", "ok|c1"), ("fetch|c1", "ok||0 1 5|k|v"))
        assert output(reader) == ["k v"]


def test_the_guide_shows_the_recipe_of_the_python_example():
    guide = (EXAMPLES.parents[1] / "docs/guides/plain.md").read_text(encoding="utf-8")
    program = re.search(r"```python\n(.*?)```", guide, re.DOTALL)[1]
    assert "def ask(" in program
    assert program in (EXAMPLES / "client.py").read_text(encoding="utf-8")
    basics = (EXAMPLES.parents[1] / "docs/reference/plain.md").read_text(encoding="utf-8").partition("## Ranges")[0]
    assert len(f"{program} {basics}".split()) <= 1250, "writing, reading and a client fit on one page"
