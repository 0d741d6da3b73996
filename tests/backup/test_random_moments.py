"""Backups at random moments of a busy bank are restored twice in a row, and every sum is right.

Tellers write a debit and a credit in each transaction. An app numbers the debits, a transactional loop writes a fee
for each of the app's results, and a view sums up the fees.
"""

import contextlib
import itertools
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import confluent_kafka
import pytest
from support.patience import PATIENCE
from support.views import Running, records_of, rows_of

from zbroker import Consumer, Producer
from zbroker.backup import backup, backup_job, cut, restore
from zbroker.data.views.definition import Definition
from zbroker.data.views.worker import Settings
from zbroker.streams import App, State
from zbroker.testing.nodes import ClusterProcesses, running_node, wait_for

pytestmark = pytest.mark.keyless("Kafka's client has no login")

_amounts = itertools.count(1)


def values(servers, topic):
    return [record.value for record in records_of(servers, topic)]


@contextlib.contextmanager
def running(*programs):
    """Runs functions until their argument, an event, is set. Raises their errors."""
    stop = threading.Event()
    with ThreadPoolExecutor(len(programs)) as pool:
        futures = [pool.submit(program, stop) for program in programs]
        try:
            yield
        finally:
            stop.set()
            for future in futures:
                future.result()


def teller(servers, name, seed):
    def run(stop):
        chance = random.Random(f"{name}{seed}")
        with Producer(servers, transactional_id=name, serializer="json") as producer:
            while not stop.is_set():
                amount = next(_amounts)
                with contextlib.suppress(InterruptedError), producer.transaction() as transaction:
                    transaction.send("debits", amount, "bank").result(PATIENCE)
                    stop.wait(chance.uniform(0, 0.02))
                    if chance.random() < 0.1:
                        raise InterruptedError
                    transaction.send("credits", amount, str(amount))

    return run


def kafka_teller(address):
    def run(stop):
        producer = confluent_kafka.Producer({"bootstrap.servers": address, "transactional.id": "kafka"})
        producer.init_transactions(PATIENCE)
        while not stop.is_set():
            amount = str(next(_amounts))
            producer.begin_transaction()
            producer.produce("debits", amount, "bank")
            producer.flush(PATIENCE)
            producer.produce("credits", amount, amount)
            producer.commit_transaction(PATIENCE)

    return run


def number(amount, state: State):
    state.value = (state.value or 0) + 1
    return {"amount": amount, "number": state.value}


def back_office(servers, folder):
    def run_app(stop):
        app = App("bank", state_dir=folder / "app")
        app.stream("debits").process(number).to("numbered")
        with app.started(servers):
            stop.wait()

    def run_loop(stop):
        with (
            Producer(servers, transactional_id="fees") as producer,
            Consumer(servers, "numbered", group="fees", auto_commit=False, start="earliest") as consumer,
        ):
            while not stop.is_set():
                if records := consumer.poll(0.05):
                    with producer.transaction(consumer, records) as transaction:
                        for record in records:
                            transaction.send("fees", record.value)

    def run_view(stop):
        wait_for(lambda: values(servers, "fees"), PATIENCE, "the first fee")
        definition = Definition("select count(*) as fees, sum(amount) as total from fees", time_zone="UTC")
        with contextlib.closing(Running({"total": definition}, Settings(servers, timeout=PATIENCE)).worker) as worker:
            while not stop.wait(0.02):
                worker.step()

    return running(run_app, run_loop, run_view)


def check_transfers(servers):
    debits = values(servers, "debits")
    assert debits
    assert sorted(debits) == sorted(values(servers, "credits"))
    return debits


def check_sums(node):
    wait_for(lambda: not node.admin.transactions(), PATIENCE, "the markers")
    debits = check_transfers(node.servers)
    expected = [{"amount": amount, "number": place} for place, amount in enumerate(debits, 1)]
    wait_for(lambda: len(values(node.servers, "fees")) >= len(debits), PATIENCE, "the fees")
    assert values(node.servers, "numbered") == expected
    assert values(node.servers, "fees") == expected
    total = [{"fees": len(debits), "total": sum(debits)}]
    wait_for(lambda: "total" in {topic.name for topic in node.admin.topics()}, PATIENCE, "the view's topic")
    wait_for(lambda: rows_of(node.servers, "total") == total, PATIENCE, "the view")


def wait_for_more(admin, topic):
    end = admin.offsets(topic)[0]
    wait_for(lambda: admin.offsets(topic)[0] > end + 10, PATIENCE, f"more {topic}")


@pytest.mark.parametrize("seed", range(10))
def test_every_sum_is_right_after_two_restores(seed, tmp_path, monkeypatch):
    monkeypatch.setenv("ZBROKER_STATE_DIR", str(tmp_path / "state"))
    chance = random.Random(seed)

    def slow_disk(*_):
        time.sleep(chance.uniform(0, 0.01))

    def take_cut_later(client, *arguments):
        wait_for_more(client, "fees")  # the loop reads results that are newer than the app's copy
        return cut.take_cut(client, *arguments)

    monkeypatch.setattr(backup_job, "take_cut", take_cut_later)
    for life in range(3):
        with running_node(tmp_path / f"node{life}", kafka={}, topics={"fsync": "never"}) as node:
            servers = node.servers
            if life:
                assert restore(servers, tmp_path / f"backup{life - 1}", timeout=PATIENCE).apps == ["bank"]
                check_transfers(servers)
            else:
                for name, partitions in {"debits": 1, "credits": 3, "numbered": 1, "fees": 1}.items():
                    node.admin.create_topic(name, partitions, retention="forever")
            with back_office(servers, tmp_path):
                with running(teller(servers, "ann", seed), teller(servers, "bob", seed), kafka_teller(node.kafka)):
                    wait_for(lambda: len(node.admin.transactions(idle=True)) == 5, PATIENCE, "all producers")
                    for _ in range(chance.randint(1, 3)):
                        wait_for_more(node.admin, "fees")
                        report = backup(servers, tmp_path / f"backup{life}", timeout=PATIENCE, progress=slow_disk)
                        assert (report.problems, report.warnings) == ([], [])
                check_sums(node)


@pytest.mark.long_cases("copy_to")
@pytest.mark.parametrize("step", ["_read_ends", "copy_to"])
def test_transfers_stay_whole_through_a_failover(step, tmp_path, monkeypatch):
    owner = cut if step == "_read_ends" else backup_job
    original = getattr(owner, step)
    with ClusterProcesses(tmp_path / "old", session_timeout="3s") as old:
        old.admin.create_topic("debits")
        old.admin.create_topic("credits", 3)

        def kill_first(*arguments):
            monkeypatch.setattr(owner, step, original)
            old.kill(old.leader_of("debits"))
            return original(*arguments)

        monkeypatch.setattr(owner, step, kill_first)
        with running(*(teller(old.servers, name, 0) for name in ("ann", "bob", "eve"))):
            wait_for_more(old.admin, "debits")
            assert backup(old.servers, tmp_path / "saved", timeout=PATIENCE).problems == []
        assert sum(node.running for node in old.nodes.values()) == 2
    with running_node(tmp_path / "new") as new:
        restore(new.servers, tmp_path / "saved", timeout=PATIENCE)
        check_transfers(new.servers)
