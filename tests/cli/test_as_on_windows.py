"""What the command line decides for Windows, on any system: arguments, quotes and advice."""

import os
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from zbroker.base import extras, text
from zbroker.base.system import file_names, programs, terminal
from zbroker.cli import errors, root
from zbroker.cli import programs as program_errors
from zbroker.cli.path_arguments import expand_paths
from zbroker.streams.worker.worker import state_folder


@pytest.fixture(autouse=True)
def _as_on_windows(tmp_path, monkeypatch):
    for module in (errors, file_names, program_errors, programs, terminal, text):
        monkeypatch.setattr(module, "WINDOWS", True)
    monkeypatch.setattr(root, "SHELL_EXPANDS_PATHS", False)
    monkeypatch.chdir(tmp_path)
    for variable in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(variable, "home")
    for name in ("a.key", "b[1].key", "sensors.csv"):
        Path(name).touch()


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("key refresh *.key", "key refresh a.key b[1].key"),
        ("key refresh b[1].k?y *.none", "key refresh b[1].key *.none"),
        ("backup sensors.* --topic sensors.*", "backup sensors.csv --topic sensors.*"),
        ("backup --topic * ~/saved", "backup --topic * home/saved"),
        ("user add ada --read * --out ~/ada.key", "user add ada --read * --out home/ada.key"),
        ("app run ~/app.py", "app run home/app.py"),
        ("backup ~saved", None),
        ("consume sensors.*", None),
        ("table put config ~ pa$$word%HOME%$HOME*", None),
        ("work jobs --queue q -- tool *.key ~", None),
        ("table lock config k -- tool *.key", None),
        ("nonsense *.key", None),
        ("key refresh --nonsense", None),
    ],
)
def test_only_the_arguments_that_name_files_are_expanded(typed, meant):
    assert expand_paths(root.cli, typed.split()) == (meant or typed).split()


def test_a_command_gets_the_expanded_paths():
    assert "sensors.csv" in CliRunner().invoke(root.cli, ["outbox", "s*.csv"]).output


@pytest.mark.parametrize(
    ("word", "quoted"),
    [
        (r"C:\lab\ada.key", r"C:\lab\ada.key"),
        (r"C:\My Lab\it's.key", '''"C:\\My Lab\\it's.key"'''),
        ("sensors.*", '"sensors.*"'),
        ("starlette>=0.40", '"starlette>=0.40"'),
        ("", '""'),
        ("it's $5", "'it''s $5'"),
        ("%TEMP%", "'%TEMP%'"),
        ("$a\n`", '"`$a$([char]0xa)``"'),
    ],
)
def test_a_word_is_quoted_for_cmd_and_powershell(word, quoted):
    assert text.quote_word(word) == quoted


def test_commands_in_advice_are_those_of_powershell(monkeypatch):
    assert text.set_variable("ZBROKER_KEY", r"C:\a.key") == r"$env:ZBROKER_KEY = 'C:\a.key'"
    assert "after `$env:ZBROKER_DEBUG = '1'`" in errors.error_sentence(KeyError())
    extra = click.UsageError("Got unexpected extra argument (a.csv)")
    assert '`cmd /c "zbroker produce TOPIC < FILE"`' in errors.usage_sentence(extra, "zbroker produce")
    monkeypatch.setattr(extras.shutil, "which", lambda _name: None)
    monkeypatch.setattr(extras.sys, "executable", r"C:\Program Files\python.exe")
    assert extras.install_command("parquet").startswith(r'& "C:\Program Files\python.exe" -m pip install "')


@pytest.mark.parametrize(
    ("program", "advice"),
    [("./resize.py", "`-- python ./resize.py`"), ("./bake.ps1", "`-- powershell -File ./bake.ps1`"), ("nil", "cmd /c")],
)
def test_a_script_is_refused_with_the_command_that_runs_it(program, advice):
    for name in ("resize.py", "bake.ps1"):
        Path(name).touch(0o755)
    with pytest.raises(click.ClickException, match=advice):
        program_errors.check_program(program)


def test_a_batch_file_is_started_by_its_whole_path():
    Path("bake.bat").touch(0o755)
    assert programs.find_program("./bake.bat") == os.path.abspath("bake.bat")


def test_redirected_output_is_utf_8_unless_the_user_has_chosen(monkeypatch):
    with open("out", "w", encoding="cp1252") as stream:
        monkeypatch.delenv("PYTHONIOENCODING", raising=False)
        assert terminal.output_encoding(stream) == "utf-8"
        monkeypatch.setenv("PYTHONIOENCODING", "cp1252")
        assert terminal.output_encoding(stream) == "cp1252"


def test_the_state_of_an_app_is_not_kept_in_a_device():
    assert [state_folder(Path("state"), "id", app).name for app in ("aux", "oven")] == ["aux~", "oven"]
