"""The programs in the guide to Debezium give right results although changes are repeated."""

from decimal import Decimal
from types import SimpleNamespace

from docs.pages import DOCS, examples
from support.bridges import query


def run_example(word):
    page = (DOCS / "guides/debezium.md").read_text("utf-8")
    (text,) = [each.text for each in examples(page) if each.kind == "python" and word in each.text]
    names = {"__name__": __name__}
    exec(text, names)
    return names


def test_the_handler_takes_each_change_once(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    handle = run_example("def handle")["handle"]
    changes = [(b"1", b"a", b"r", b"7"), (b"2", b"a", b"r", b"7"), (b"1", b"b", b"u", b"7"), (b"1", None, b"d", b"9")]
    for key, value, op, lsn in changes * 2:
        handle(SimpleNamespace(topic="orders", key=key, value=value, headers=(("__op", op), ("__lsn", lsn))))
    assert query("sqlite:///audit.db", "select * from audit") == [change[:2] for change in changes]


def test_sums_follow_updates_moves_deletions_and_repeats():
    test = run_example("aggregate")["app"].simulate()
    changes = [
        ("1", "ann", "10.10"), ("1", "ann", "12.20"), ("2", "ann", "5"), ("3", "ann", "0.70"), ("3", "bob", "0.70"),
        ("2", None, None), ("4", None, None),
    ]  # fmt: skip
    for first in range(len(changes)):
        for key, customer, amount in changes[first:]:
            test.send("shop.public.orders", customer and {"id": key, "customer": customer, "amount": amount}, key=key)
        sums = {record.key: Decimal(record.value["amount"]) for record in test.rows("revenue")}
        assert sums == {"ann": Decimal("12.20"), "bob": Decimal("0.70")}


def test_sums_are_right_again_after_null_and_nan():
    test = run_example("aggregate")["app"].simulate()
    sums = []
    for customer, amount in ("ann", "10"), ("ann", "NaN"), ("ann", "500"), (None, "500"), ("ann", "7"), ("ann", None):
        test.send("shop.public.orders", {"customer": customer, "amount": amount}, key="1")
        sums.append({row.key: Decimal(row.value["amount"]) for row in test.rows("revenue")})
    assert sums == [{"ann": 10}, {"ann": 0}, {"ann": 500}, {}, {"ann": 7}, {"ann": 0}]
    assert test.warnings == []
