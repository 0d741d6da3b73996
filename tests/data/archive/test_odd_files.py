"""What years on a share do to an archive, and values that mislead readers of Parquet."""

from __future__ import annotations

import shutil

import duckdb
import pytest
from support.archives import change_a_bit, data_files

from zbroker.cli.root import cli
from zbroker.client.admin.batch_client import BatchClient
from zbroker.data.archive.store import ArchiveError
from zbroker.errors import DataDamaged

ROWS_WITH_NAN = {"v > 5": 0, "v != 1": 1, "v = 'nan'": 1, "isnan(v)": 1, "v <= 1": 2}


def test_filters_find_nan_in_files_as_in_the_log(archive, topic, servers, tmp_path):
    def counts(**options):
        return {
            where: archive.query(f"select count(*) from T where {where}", **options)[0][0] for where in ROWS_WITH_NAN
        }

    archive.send(b'{"v":1}', b'{"v":NaN}', b'{"v":1}')
    assert counts(archive="") == ROWS_WITH_NAN
    archive.catch_up()
    assert counts() == ROWS_WITH_NAN

    path = str(tmp_path / "out.parquet")
    with pytest.raises(SystemExit, match="0"):
        cli.main(["consume", topic, "--from", "earliest", "--until-end", "--parquet", path, "--servers", servers])
    assert duckdb.execute("select count(*) from read_parquet(?) where v != 1", [path]).fetchall() == [(1,)]


def test_a_column_keeps_its_type_in_a_copy_with_an_older_own_folder(archive, topic, tmp_path):
    archive.record(0, 1)
    archive.catch_up()
    older = shutil.copytree(archive.root / "__zbroker", tmp_path / "older")
    archive.send({"late": "on"})
    archive.catch_up()
    shutil.rmtree(archive.root / "__zbroker")
    older.rename(archive.root / "__zbroker")

    archive.send({"late": 5, "later": True})
    archive.catch_up()
    sql = "select late, later{} from {} where _offset > 0 order by _offset"
    assert archive.query(sql.format("", "T")) == [("on", None), ("5", True)]
    stored = sql.format(", _misfits", f"read_parquet('{archive.folder}/*.parquet', union_by_name = true)")
    assert duckdb.execute(stored).fetchall() == [("on", None, None), (None, True, '{"late":5}')]


def test_a_query_needs_no_columns_file_and_ignores_other_files(archive, topic):
    archive.record(0, 2)
    archive.catch_up()
    for path in archive.folder.glob("0_columns*"):
        path.unlink()
    for folder in (archive.root, archive.folder):
        (folder / "Thumbs.db").write_text("left by a file manager")
    assert archive.numbers() == [0, 1]
    assert ("Thumbs.db",) not in archive.query("show tables")


def test_a_changed_bit_is_found_by_its_checksum(archive, topic, run, servers, capsys):
    archive.record(0, 1000)
    archive.catch_up()
    assert archive.query("select count(*) from T", verify=True) == [(1000,)]
    (path,) = data_files(archive.folder)
    change_a_bit(path, "_raw")
    with pytest.raises(ArchiveError, match="checksum"):
        archive.query("select count(*) from T", verify=True)
    options = ["--archive", str(archive.root), "--verify", "--servers", servers]
    with pytest.raises(SystemExit, match="1"):
        cli.main(["query", f'select count(*) from "{topic}"', *options])
    assert f"{path.name} is damaged" in capsys.readouterr().err
    status, said = run(f"parquet:{archive.folder}", f"topic:{topic}", "--servers", servers)
    assert status == 1
    assert f"{path.name} is damaged" in said


def test_verify_checks_the_files_of_a_compacted_topic_although_the_log_answers(archive, name, admin):
    admin.create_topic(name, cleanup="compact")
    archive.record(0, 1000, keys=[b"%d" % number for number in range(1000)])
    archive.catch_up()
    (path,) = data_files(archive.folder)
    change_a_bit(path, "_raw")
    with pytest.raises(ArchiveError, match="checksum"):
        archive.query("select count(*) from T", verify=True)


@pytest.mark.parametrize("damaged", [2, 3, 5])
def test_queries_report_records_that_were_damaged_in_the_log(archive, topic, admin, run, monkeypatch, caplog, damaged):
    archive.record(0, 2)
    archive.catch_up()
    for number in range(2, 6):
        archive.record(number, number + 1)
    read = BatchClient.read

    def read_around_damage(client, topic, partition, offset, *epoch, **options):
        if offset == damaged:
            raise DataDamaged("a batch is damaged", first=damaged, next=damaged + 1)
        return read(client, topic, partition, offset, *epoch, **options | {"size": 1})

    with monkeypatch.context() as patch:
        patch.setattr(BatchClient, "read", read_around_damage)
        assert f"offsets {damaged} to {damaged} of {topic}/0 cannot be read" in archive.catch_up(status=1)
        archive.record(6, 7)
        run(*archive.arguments, "--until-end")
    assert archive.numbers() == list(range(7))  # the log is readable again
    admin.delete_records(topic, 0, 7)
    assert archive.numbers() == [number for number in range(7) if number != damaged]
    assert f"the archive lacks 1 offset of {topic}/0, the first at {damaged}" in caplog.text


def test_a_damaged_footer_is_no_reason_to_wait(archive, topic):
    archive.record(0, 1)
    archive.catch_up()
    (path,) = data_files(archive.folder)
    data = path.read_bytes()
    size = int.from_bytes(data[-8:-4], "little")
    path.write_bytes(data[: -8 - size] + b"\xff" * size + data[-8:])
    with pytest.raises(ArchiveError, match="is damaged"):
        archive.numbers()
    assert f"{path.name} is damaged" in archive.catch_up(status=1)


def test_a_restored_file_whose_records_were_archived_again_is_refused(archive, topic, run, servers):
    archive.record(0, 2)
    archive.catch_up()
    (path,) = data_files(archive.folder)
    copy = path.read_bytes()
    path.unlink()
    archive.record(2, 3)
    archive.catch_up()
    path.write_bytes(copy)
    with pytest.raises(ArchiveError, match="have the same records from offset 0"):
        archive.numbers()
    assert "have the same records" in run(f"parquet:{archive.folder}", f"topic:{topic}", "--servers", servers)[1]
