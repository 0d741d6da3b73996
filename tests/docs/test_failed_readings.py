"""The manual's SQL over readings with `nan`, "n/a" and missing fields, compared with what pandas makes of them."""

import json
import random
import re
import shlex

import pytest
import yaml
from docs.pages import DOCS, examples
from support.tools import library

import zbroker
from zbroker.formats.times import now_ms
from zbroker.testing.nodes import running_node

pytestmark = pytest.mark.slow

MEASURED = ("celsius", "kw", "kwh", "euros", "units", "change")
FAILED = [float("nan"), "n/a", None]
TOPIC = re.compile(r"\b(from|join) (ovens|readings|freezers|vans|meters|sales|moves|purchases|prices)\b")
MINUTE = 60_000
START = (now_ms() // (60 * MINUTE) - 3) * 60 * MINUTE
GRAFANA = {
    r"\$__timeFilter\(\S+\)": "true",
    r"\$__timeGroupAlias\(_timestamp, \$__interval\)": "date_trunc('hour', _timestamp) as time",
    r"\$__timeFrom\(\)": f"epoch_ms({START})",
    r"\$__timeTo\(\)": f"epoch_ms({START + 120 * MINUTE})",
}


def statements(text):
    """Yields the SQL of a page's commands, panels and files of views."""
    for block in examples(text):
        if re.match(r"(select|with) ", block.text):
            yield block.text
        elif re.search(r"(?m)^views:", block.text):
            yield from (view["sql"] for view in yaml.safe_load(block.text)["views"].values())
        for words in re.findall(r'zbroker (?:query|view run \S+) ("[^"]+")', block.text.replace("\\\n", "")):
            yield shlex.split(words)[0]


def recipes():
    """Returns the statements that aggregate a measured field."""
    pages = [DOCS.parent / "README.md", DOCS / "tutorial.md", *DOCS.glob("guides/*.md"), DOCS / "reference/views.md"]
    return {
        f"{page.stem}-{number}": sql
        for page in sorted(pages)
        for number, sql in enumerate(statements(page.read_text(encoding="utf-8")))
        if TOPIC.search(sql) and re.search(rf"\(({'|'.join(MEASURED)})\b|where celsius", sql)
    }


RECIPES = recipes()


def readings():
    dice = random.Random(1)
    for minute in range(120):
        for number, key in enumerate(["oven-1", "solar/roof01/state", "oven-3"]):
            level = minute if number else -minute / 8
            row = {name: level + dice.randrange(4) for name in MEASURED} | {"cents": 400 + minute}
            # Each device ends with another kind of failed reading.
            failed = FAILED[number] if minute == 119 else dice.choice(FAILED + [0] * 5)
            if failed != 0:
                row = {} if failed is None else dict.fromkeys(row, failed)
            yield {"_key": key, "_timestamp": START + minute * MINUTE, "shop": key, "product": key, **row}


@pytest.fixture(scope="module")
def frame():
    pd = library("pandas")
    frame = pd.DataFrame(readings())
    return frame.assign(**{name: pd.to_numeric(frame[name], errors="coerce") for name in (*MEASURED, "cents")})


@pytest.fixture(scope="module")
def answer(tmp_path_factory, frame):
    """Gives a statement's rows over the topic `sent`, or over `cleaned`, which has only the numbers that pandas has."""

    def answer(sql, topic):
        for macro, expansion in GRAFANA.items():
            sql = re.sub(macro, expansion, sql)
        sql = sql.replace("from purchases", "from (select _timestamp, product, units from purchases)")
        result = zbroker.query(TOPIC.sub(rf"\1 {topic}", sql), servers=node.servers, time_zone="UTC")
        rows = result.project("columns(*)::varchar").fetchall()
        return sorted(tuple(str(cell).removesuffix(".0") for cell in row) for row in rows)

    cleaned = [row.dropna().to_dict() for _, row in frame.iterrows()]
    with running_node(tmp_path_factory.mktemp("node")) as node:
        node.admin.create_topics(["sent", "cleaned"])
        with zbroker.Producer(node.servers) as producer:
            for topic, rows in (("sent", readings()), ("cleaned", cleaned)):
                for row in rows:
                    key, timestamp = row.pop("_key"), row.pop("_timestamp")
                    producer.send(topic, json.dumps(row), key, timestamp=timestamp)
        yield answer


def test_the_recipes_are_found():
    assert len(RECIPES) > 25


@pytest.mark.parametrize("sql", RECIPES.values(), ids=RECIPES)
def test_a_failed_reading_counts_as_in_pandas(answer, sql):
    assert answer(sql, "sent") == answer(sql, "cleaned")


def test_the_moving_average_is_that_of_pandas(answer, frame):
    [sql] = [sql for sql in RECIPES.values() if "over recent" in sql]
    valid = frame.dropna().assign(time=lambda rows: library("pandas").to_datetime(rows["_timestamp"], unit="ms"))
    means = valid.set_index("time").groupby("_key")["celsius"].rolling("10min").mean()
    assert [float(mean) for _, _, mean in answer(sql, "sent")] == pytest.approx(list(means), abs=0.0051)
