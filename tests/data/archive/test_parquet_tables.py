"""`produce --parquet` loads the folder of a Delta, Iceberg or Hudi table only if its log shows that all files count."""

import gzip
import json
from urllib.parse import quote

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from data.archive.test_produce_parquet import admin, load, topic  # noqa: F401

from zbroker.formats.parquet_file import BadParquet
from zbroker.formats.parquet_folder import list_parts

# ruff: noqa: F811


def write(root, *names):
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        pq.write_table(pa.table({"n": [1]}), root / name)


def listed(folder):
    return [part.path.name for part in list_parts(folder)]


def add(name, **fields):
    return {"add": {"path": quote(name), **fields}}


def remove(name):
    return {"remove": {"path": quote(name)}}


def delta(root, commits, first=0):
    log = root / "_delta_log"
    log.mkdir(parents=True, exist_ok=True)
    for version, actions in enumerate(commits, first):
        lines = [json.dumps(action) for action in ({"commitInfo": {}}, *actions)]
        (log / f"{version:020}.json").write_text("\n".join(lines))
    return log


def test_a_corrected_delta_table_is_refused_until_its_replaced_file_is_gone(topic, tmp_path):
    write(tmp_path, "old", "new")
    delta(tmp_path, [[add("old")], [remove("old"), add("new")]])
    assert f"`polars.scan_delta({str(tmp_path)!r}).sink_parquet(" in load(topic, tmp_path, status=1)
    assert topic.values() == []
    (tmp_path / "old").unlink()
    load(topic, tmp_path)
    assert topic.values() == [{"n": 1}]


@pytest.mark.parametrize(
    "commits",
    [
        pytest.param([[add("a")]], id="uncommitted file"),
        pytest.param([[add("a"), add("b"), add("c")]], id="missing file"),
        pytest.param([[add("a"), add("b"), add("/elsewhere/c")]], id="shallow clone"),
        pytest.param([[add("a"), add("b")], [add("b", deletionVector={"cardinality": 1}), remove("b")]], id="vector"),
        pytest.param([[add("a"), add("b"), {"remove": 7}]], id="malformed"),
        pytest.param([], id="empty log"),
    ],
)
def test_a_delta_table_whose_files_are_not_its_rows_is_refused(tmp_path, commits):
    write(tmp_path, "a", "b")
    delta(tmp_path, commits)
    with pytest.raises(BadParquet, match="the log of the Delta table"):
        listed(tmp_path)


def test_a_delta_table_is_found_above_and_below_the_folder(tmp_path):
    table = tmp_path / "lake/table"
    write(table, "site=a%2Fb ü/x", "site=c/y", "site=c/z")
    delta(table, [[add("site=a%2Fb ü/x"), add("site=c/y")], [remove("site=c/y"), add("site=c/z")]])
    assert listed(table / "site=a%2Fb ü") == ["x"]
    for folder in (tmp_path, table / "site=c"):
        with pytest.raises(BadParquet, match="Delta"):
            listed(folder)


@pytest.mark.parametrize("has_sidecar", [False, True])
def test_a_checkpoint_stands_for_the_delta_commits_that_were_cleaned_up(tmp_path, has_sidecar):
    write(tmp_path, "a", "b")
    log = delta(tmp_path, [[add("b")]], first=11)
    with pytest.raises(BadParquet, match="cannot be read"):
        listed(tmp_path)
    files = log / "00000000000000000010.checkpoint.parquet"
    if has_sidecar:
        files = log / "_sidecars/1.parquet"
        files.parent.mkdir()
        (log / "00000000000000000010.checkpoint.3f0c.json").write_text('{"sidecar": {"path": "1.parquet"}}')
    pq.write_table(pa.table({"add": [{"path": "a"}, None], "remove": [None, {"path": "gone"}]}), files)
    assert listed(tmp_path) == ["a", "b"]
    vector = {"path": "a", "deletionVector": {"cardinality": 1}}
    pq.write_table(pa.table({"add": [vector]}), files)
    with pytest.raises(BadParquet, match="does not show"):
        listed(tmp_path)


def iceberg(root, name, files, deletes=0):
    size = sum((root / "data" / file).stat().st_size for file in files)
    totals = {"total-data-files": len(files), "total-delete-files": deletes, "total-files-size": size}
    snapshots = [{"snapshot-id": 2, "summary": {key: str(value) for key, value in totals.items()}}, {"snapshot-id": 1}]
    content = json.dumps({"current-snapshot-id": 2, "snapshots": snapshots}).encode()
    (root / "metadata").mkdir(exist_ok=True)
    (root / "metadata" / name).write_bytes(gzip.compress(content) if ".gz" in name else content)


@pytest.mark.parametrize(
    "name", ["v{}.metadata.json", "v{}.gz.metadata.json", "{:05}-9244546c-d55f-4f91-a759-f89749f23c4d.metadata.json"]
)
def test_an_iceberg_table_is_loaded_if_its_newest_snapshot_has_all_files(tmp_path, name):
    files = ["a.parquet", "b.parquet"]
    write(tmp_path / "data", *files)
    iceberg(tmp_path, name.format(9), files)
    assert listed(tmp_path) == listed(tmp_path / "data") == files
    for version, counted, deletes in ((10, files[:1], 0), (11, files, 1)):
        iceberg(tmp_path, name.format(version), counted, deletes)
        with pytest.raises(BadParquet, match=f"Iceberg .*scan_iceberg.*{name.format(version)}"):
            listed(tmp_path / "data")


def test_a_folder_that_is_only_called_metadata_is_loaded(tmp_path):
    write(tmp_path, "metadata/a")
    assert listed(tmp_path) == ["a"]


@pytest.mark.parametrize(
    ("second", "timeline", "counts"),
    [
        ("b-0_0-1-0_200.parquet", ["100.commit", "200.commit", "300.clean"], True),
        ("b-0_0-1-0_200.parquet", ["timeline/100_101.commit", "timeline/200_201.commit"], True),
        ("a-0_0-1-0_200.parquet", ["100.commit", "200.commit"], False),
        ("b-0_0-1-0_200.parquet", ["100.commit", "200.commit.requested", "200.inflight"], False),
        ("b-0_0-1-0_200.parquet", ["100.commit", "200.replacecommit"], False),
        ("b-0_0-1-0_200.parquet", ["100.commit", "200.commit", "300.deltacommit"], False),
    ],
)
def test_a_hudi_table_is_loaded_if_each_file_is_committed_and_has_no_other_version(tmp_path, second, timeline, counts):
    files = ["a-0_0-1-0_100.parquet", second]
    write(tmp_path / "north", *files)
    (tmp_path / ".hoodie/timeline").mkdir(parents=True)
    for name in timeline:
        (tmp_path / ".hoodie" / name).touch()
    if counts:
        assert listed(tmp_path) == files
    else:
        with pytest.raises(BadParquet, match="the log of the Hudi table"):
            listed(tmp_path)
