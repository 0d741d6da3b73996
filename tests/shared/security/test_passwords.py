"""Passwords and rights for MQTT: their hashes, Mosquitto's file, and the commands."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner
from support.patience import PATIENCE
from support.tools import need

from zbroker import Admin
from zbroker.cli.root import cli
from zbroker.client.logger import log
from zbroker.core.metadata.controller.users import alter_users
from zbroker.core.metadata.state import ClusterState
from zbroker.errors import Forbidden, InvalidRequest
from zbroker.protocol.messages import AlterUsers, User
from zbroker.shared.security.password_file import parse_password_file
from zbroker.shared.security.passwords import hash_password, hash_problem, is_password

PASSWORD = "Schlüssel 7".encode()
# `mosquitto_passwd` 2.0 has made these two of that password.
SIX = "$6$kGoAdf5sKhfnmZwD$oueF77GUG+qqxOHdOTiWVagH5Qq8Uz1khuzBb+I99fQwb4smE09N1bYvZ8pIvnS348aysq+ZfRNkQVCEjQjeDw=="
SEVEN = (
    "$7$101$vl/cnFpFtvQ2ib3z$130IRVBKqZe8yGMiJPdgSPO1q8RRY8HdrWD+IsD1fP4+4E66WT660vYHXVHLgDYkU1itOAhiP4SgRwGM33W3Ng=="
)
FILE = f"six:{SIX}\nseven:{SEVEN}\n"


@pytest.mark.parametrize("password_hash", [SIX, SEVEN, hash_password(PASSWORD, bytes(64), 1000)], ids=range(3))
def test_only_the_password_fits_its_hash(password_hash):
    assert not hash_problem(password_hash)
    assert is_password(PASSWORD, password_hash)
    assert not any(is_password(other, password_hash) for other in (b"", PASSWORD + b"\0x", password_hash.encode()))


@pytest.mark.parametrize(
    "text",
    ["", "secret", SEVEN[:-3], SEVEN + "\n", *(SEVEN.replace("$101$", other) for other in ("$0$", "$999999999$", "$"))],
    ids=range(7),
)
def test_no_password_fits_a_malformed_or_too_costly_hash(text):
    assert hash_problem(text)
    assert not is_password(PASSWORD, text)


def test_the_installed_mosquitto_writes_a_file_that_is_understood(tmp_path):
    file = tmp_path / "passwd"
    subprocess.run([need("mosquitto_passwd"), "-c", "-b", file, "oven1", "a:b c"], check=True, capture_output=True)
    assert is_password(b"a:b c", parse_password_file(file.read_bytes()).hashes["oven1"])


@pytest.mark.parametrize(
    "saved",
    [
        FILE.strip().encode(),
        FILE.replace("\n", "\r\n").encode("utf-8-sig"),
        FILE.replace("\n", "\r").encode(),
        FILE.encode("utf-16"),
        FILE.encode("utf-16-be"),
        f"# Küche\n\n  six :\t{SIX} \n#old:{SIX}\nseven:{SEVEN}\n\n".encode("cp1252"),
        FILE.encode("utf-8-sig") * 2,
    ],
    ids=range(7),
)
def test_a_file_as_people_save_it_gives_the_same_users(saved):
    assert parse_password_file(saved) == ({"six": SIX, "seven": SEVEN}, {})


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("hunter2", "expected USER:HASH"),
        ("oven:hunter2", "mosquitto_passwd -U"),
        ("oven:$argon2id$v=19$hunter2", "zbroker user password oven --stdin"),
        (f"admin:{SIX}", "another name"),
        (f"oven hall:{SIX}", "another name"),
        (f"six:{SEVEN}", "earlier line"),
    ],
    ids=range(6),
)
def test_a_useless_line_is_named_without_its_secret(line, advice):
    hashes, problems = parse_password_file(f"{FILE}{line}\n".encode())
    assert hashes == {"six": SIX, "seven": SEVEN}
    assert advice in problems[3]
    assert not re.search(r"hunter2|==", problems[3])


OVEN = User(name="oven1", publish=("plant/#",), subscribe=("valves/1",), password_hash=SEVEN)


@pytest.mark.parametrize("with_mqtt", [False, True])
def test_only_a_request_with_the_flag_clears_the_fields_for_mqtt(with_mqtt):
    state = ClusterState()
    state.users = {OVEN.name: OVEN}
    request = AlterUsers(users=[User(name="oven1", read=("t",))], version=state.users_version, with_mqtt=with_mqtt)
    ((user,),) = [record.users for record in alter_users(state, request)]
    kept = User(name="oven1") if with_mqtt else OVEN
    assert (user.read, user.publish, user.subscribe) == (("t",), kept.publish, kept.subscribe)
    assert user.password_hash == kept.password_hash


@pytest.mark.parametrize("fields", [{"publish": ("a/#/b",)}, {"subscribe": ("",)}, {"password_hash": "hunter2"}])
def test_the_controller_refuses_malformed_fields(fields):
    with pytest.raises(InvalidRequest, match="expected") as refusal:
        alter_users(ClusterState(), AlterUsers(users=[User(name="oven1", **fields)]))
    assert "hunter2" not in str(refusal.value)


@pytest.fixture
def zbroker(lab, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    lab.admin.apply_users([])

    def run(command, given=None, status=0):
        words = ["user", *command.split(), "--servers", lab.servers]
        result = CliRunner().invoke(cli, words, input=given, env={"ZBROKER_KEY": str(lab.key)})
        assert result.exit_code == status, result.output
        return result

    return run


def only_user(lab):
    (user,) = lab.admin.users()
    return user


def test_a_device_gets_rights_and_a_password_but_no_key(lab, zbroker):
    added = zbroker("add oven1 --publish plant/oven1/# --subscribe valves/1")
    assert "run `zbroker user password oven1`" in added.stderr
    assert not list(Path().iterdir())
    assert "exists" in zbroker("add oven1 --publish plant/oven1/# --subscribe valves/1", status=1).stderr
    password = zbroker("password oven1").stdout.removesuffix("\n")
    assert re.fullmatch("[A-Za-z0-9]{20}", password)

    zbroker("allow oven1 --subscribe valves/2 --subscribe lamps/+")
    assert "through a wider one" in zbroker("deny oven1 --publish plant/oven1/door", status=1).stderr
    zbroker("deny oven1 --subscribe valves/#")
    oven = only_user(lab)
    assert (oven.keys, oven.publish, oven.subscribe) == ((), ("plant/oven1/#",), ("lamps/+",))
    assert is_password(password.encode(), oven.password_hash)
    assert re.search(r"oven1 +password +publish plant/oven1/#, subscribe lamps/\+", zbroker("list").stdout)

    zbroker("deny oven1 --publish # --subscribe #")
    assert only_user(lab) == User(name="oven1", password_hash=oven.password_hash)
    assert password not in lab.node.said()
    assert oven.password_hash[-40:] not in lab.node.said()


def test_no_command_adds_a_pattern_inside_a_level(lab, zbroker):
    assert "as in 'meter-hall1/#'" in zbroker("add hall1 --read a --publish meter-%u/#", status=1).stderr
    assert (lab.admin.users(), list(Path().iterdir())) == ([], [])
    zbroker("add hall1 --publish meter-hall1/#")
    assert "as in '%u/plug-CLIENT_ID'" in zbroker("allow hall1 --subscribe %u/plug-%c", status=1).stderr
    Path("users.yaml").write_text("hall1: {publish: [meter-%u]}")
    assert "as in 'meter-hall1'" in zbroker("apply users.yaml --yes", status=1).stderr
    assert only_user(lab) == User(name="hall1", publish=("meter-hall1/#",))


def test_a_program_stores_a_pattern_inside_a_level_with_a_warning_and_commands_go_on_working(lab, zbroker, caplog):
    lab.admin.add_user("hall1", None, publish="meter-%u/#")
    assert log.flush(PATIENCE)
    assert caplog.text.count("as in 'meter-hall1/#'") == 1
    Path("users.yaml").write_text("hall1: {publish: [meter-%u/#, a]}")
    for command in ("apply users.yaml --yes", "allow hall1 --publish meter-%u/#", "deny hall1 --publish meter-%u/#"):
        assert "literal" not in zbroker(command).stderr
    assert only_user(lab).publish == ("a",)


def test_a_user_with_other_rights_or_a_named_file_gets_a_key(lab, zbroker):
    zbroker("add both --publish a --read readings")
    zbroker("add asked --publish a --out mine.key")
    assert sorted(file.name for file in Path().iterdir()) == ["both.key", "mine.key"]
    with Admin(lab.servers, key="both.key") as stranger, pytest.raises(Forbidden):
        stranger.users()


def test_a_given_password_is_read_as_shells_and_editors_pass_it(lab, zbroker):
    zbroker("add oven1 --publish a")
    for given in (PASSWORD, PASSWORD + b"\r\n", "Schlüssel 7\r\n".encode("utf-16"), b"\xef\xbb\xbf" + PASSWORD + b"\n"):
        before = only_user(lab).password_hash
        assert not zbroker("password oven1 --stdin", given).stdout
        assert before != only_user(lab).password_hash
        assert is_password(PASSWORD, only_user(lab).password_hash)
    assert "0 bytes" in zbroker("password oven1 --stdin", b"\n", status=1).stderr
    assert "several lines" in zbroker("password oven1 --stdin", b"a\nb\n", status=1).stderr
    assert "no user 'oven2'" in zbroker("password oven2", status=1).stderr


def test_imported_passwords_outlast_the_users_file(lab, zbroker):
    zbroker("add six --publish plant/6")
    Path("passwd").write_text(f"{FILE}admin:{SIX}\n")
    said = zbroker("password --import passwd", status=1).stderr
    assert re.search(r"passwd:3: .*another name\n.*imported 2 passwords\n.*no rights yet: seven;", said)
    assert "gone cannot be read" in zbroker("password --import gone", status=1).stderr
    assert "has no user with a hash" in zbroker("password --import -", "listener 1883\n", status=1).stderr

    Path("users.yaml").write_text("six: {subscribe: [valves/6]}\nseven: {}\nnew: {publish: ['#']}\n")
    applied = zbroker("apply users.yaml --yes")
    assert re.findall(r"(\w+) needs a password", applied.stderr) == ["new"]
    assert not list(Path().glob("*.key"))
    assert lab.admin.users() == [
        User(name="new", publish=("#",)),
        User(name="seven", password_hash=SEVEN),
        User(name="six", subscribe=("valves/6",), password_hash=SIX),
    ]
