"""The clients in examples/plain write and read at once on three nodes with keys, while nodes and members fail."""

from __future__ import annotations

import contextlib
import itertools
import re
import shutil
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest
import zmq
from gateways.plain.languages import EXAMPLES, LANGUAGES, Example, prepare
from support.bridges import stored
from support.patience import PATIENCE

from zbroker import Admin
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import ClusterProcesses, free_ports, running_node, wait_for

pytestmark = [pytest.mark.processes, pytest.mark.tools, pytest.mark.timeout(900)]

CHEAPEST = ("c", "cpp", "javascript")
REPLY_RECORDS = 5
ROUND_RECORDS = 20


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
        node = psutil.Process(self.cluster.nodes[name].pid)
        for process in (node, *node.children()):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.send_signal(number)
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
        addresses = [node.plain for node in self.cluster.nodes.values()]
        if not LANGUAGES[language].has_curve:
            addresses = self._local_addresses.values()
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
    folder = tmp_path_factory.mktemp("languages") / "examples"
    return shutil.copytree(EXAMPLES, folder, ignore=shutil.ignore_patterns("target", "node_modules"))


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
        pytest.param(tuple(LANGUAGES), ["node3", "node1"], id="nine", marks=pytest.mark.long),
    ],
)
def test_no_record_is_lost_doubled_or_reordered(workshop, languages, killed_leaders):
    """The clients talk to node1 until it is killed, and then to node2."""
    cluster = workshop.cluster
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
        assert "trying again" in writer.said(), language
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


@pytest.mark.long
@pytest.mark.parametrize("language", LANGUAGES)
def test_an_example_tries_each_cluster_key_and_follows_each_kind_of_reply(language, examples, tmp_path):
    prepare(language, examples)
    key = cluster_key(tmp_path / "device.key")
    key.write()
    retired_key = zmq.curve_keypair()[0].decode()
    key.path.write_text(key.path.read_text().replace("cluster: [", f'cluster: ["{retired_key}", '))
    dialogue = [
        ("consume|ovens|max=2", "ok|c1"),
        ("fetch|c1", "warning|c2|deleted|a gap"),
        ("fetch|c2", "again|not_ready|an election"),
        ("fetch|c2", "ok|c3|0 1 5|k|" + "v" * 1_000_000 + "|0 2 5 deleted|k|"),
        ("fetch|c3", "ok|c4"),
        ("fetch|c4", "error|forbidden|no right"),
    ]
    with zmq.Context() as context, context.socket(zmq.REP) as port:
        port.linger = 0
        port.rcvtimeo = PATIENCE * 1000
        if LANGUAGES[language].has_curve:
            key.pair.serve(port)
        address = f"127.0.0.1:{free_ports(1)}"
        port.bind(f"tcp://{address}")
        with Example(language, examples, key.path, ["read", address, "ovens", "max=2"], tmp_path / "out") as reader:
            last_request = last_reply = None
            for request, reply in dialogue:
                expected = request.encode().split(b"|")
                while (received := port.recv_multipart()) != expected:
                    # On a busy machine, a cold JVM decrypts the large reply for longer than the example waits.
                    assert (received, reader.said().endswith("no answer; trying again\n")) == (last_request, True)
                    port.send_multipart(last_reply)
                last_request = expected
                last_reply = reply.encode().split(b"|")
                port.send_multipart(last_reply)
            assert reader.finish() > 0
    assert reader.printed() == ["k " + "v" * 1_000_000, "k "]
    for sentence in ("a gap", "an election", "no right"):
        assert sentence in reader.said()


@pytest.mark.long
@pytest.mark.keyless("the page's client has no key")
def test_the_client_of_the_manual_works_as_printed(examples, tmp_path):
    prepare("ruby", examples)
    guide, reference = (
        (EXAMPLES.parents[1] / "docs" / kind / "plain.md").read_text(encoding="utf-8")
        for kind in ("guides", "reference")
    )
    program = re.search(r"```ruby\n(.*?)```", guide, re.DOTALL)[1]
    assert len(f"{program} {reference}".split()) <= 1250, "the whole protocol and a client fit on one page"
    with running_node(tmp_path, plain=True) as node, Admin(node.servers) as admin:
        admin.create_topic("sales", partitions=2)
        (tmp_path / "client.rb").write_text(re.sub(r"localhost:\d+", node.plain, program))
        with Example("ruby", tmp_path, "", [], tmp_path / "out") as client:
            assert wait_for(client.printed, PATIENCE) == ["store-7 12.00"]
