"""What `services:` accepts, and how the node and `zbroker config check` refuse the rest."""

import os

import pytest
from click.testing import CliRunner

from zbroker.base import path_probe
from zbroker.cli.commands import node
from zbroker.cli.root import cli
from zbroker.cli.terminal import print_error
from zbroker.errors import ConfigError
from zbroker.node import config
from zbroker.node.config.services import read_dev_services, read_env_file

HEAD = """\
node: hall
data: data
cluster:
  name: plant
  nodes: {hall: "127.0.0.1:5550", store: "127.0.0.1:5560"}
  services:
    one:
"""
FIRST_LINE = HEAD.count("\n") + 1


def text_of(*lines):
    return HEAD + "".join(f"      {line}\n" for line in lines)


def check(folder, *lines):
    (folder / "node.yaml").write_text(text_of(*lines))
    return CliRunner().invoke(cli, ["config", "check", str(folder / "node.yaml")])


def test_an_entry_is_one_of_all_nodes_and_runs_in_the_folder_of_its_file(tmp_path):
    text = text_of("zbroker: bridge mqtt://hall/plant/# 'topic:a b'")
    (service,) = config.loads(text, tmp_path / "node.yaml").services
    assert service.words == ("bridge", "mqtt://hall/plant/#", "topic:a b")
    assert (service.one_of, service.nodes, service.folder) == (True, ("hall", "store"), tmp_path)


@pytest.mark.parametrize(
    ("lines", "line", "says"),
    [
        (["folder: x"], -1, "either 'zbroker' or 'command'"),
        (["command: a", "nodes: [hal]"], 1, "did you mean 'hall'"),
        (["command: a", "nodes: hall"], 1, "such as [hall]"),
        (["command: a", "nodes: all", "one_of: all"], 2, "both 'nodes'"),
        (["command: a", "one_of: all", "schedule: 0 2 * * *"], 2, "a schedule needs 'nodes'"),
        (["command: a", "nodes: all", "schedule: 0 25 * * *"], 2, "bad hour"),
        (["command: a", "nodes: all", "schedule: 0 2 30 2 *"], 2, "bad day"),
        (["command: a", "timeout: 1h"], 1, "add a 'schedule'"),
        (["command: a", "catch_up: false"], 1, "add a 'schedule'"),
        (["command: a", "nodes: all", "schedule: '@daily'", "timeout: 0s"], 3, "at least 1s"),
        (["command: a | b"], 0, "no shell runs"),
        (["command: a >log"], 0, "no shell runs"),
        (["command: cd a; b"], 0, "no shell runs"),
        (["command: |", "  cd a", "  ./b"], 0, "a second command"),
        (["zbroker: bridge mqtt://ada:$PASSWORD@hall/a topic:a"], 0, "a shell would expand"),
        (["command: a\u00a0b"], 0, "no-break space"),
        (["command: a --name=\u201cb c\u201d"], 0, "typographic quotes"),
        (["command: a", "nodes: all", "schedule: '*/90 * * * *'"], 2, "every 60 minutes"),
        (["command: a", "nodes: all", "schedule: 0 0 */48 * * *"], 2, "every 24 hours"),
        (["command: a 'b"], 0, "no closing quotation"),
        (["command: []"], 0, "no command"),
        (["command: a", "env: {ZBROKER_KEY: k}"], 1, "the service's 'key'"),
        (["command: a", "restart: always"], 1, "unknown key"),
        (["zbroker: app run a.py --afresh --yes"], 0, "once by hand"),
        (["command: python3 -m zbroker app run --yes --afresh a.py"], 0, "once by hand"),
        (["zbroker: console"], 0, "a link that signs in"),
        (["zbroker: bridge sub:tcp://hall:1 topic:a", "one_of: all"], 0, "store twice"),
    ],
)
def test_a_node_refuses_a_wrong_entry_with_its_line(lines, line, says):
    with pytest.raises(ConfigError) as caught:
        config.loads(text_of(*lines))
    assert says in str(caught.value)
    assert caught.value.details["line"] == FIRST_LINE + line


@pytest.mark.parametrize("style", ["", "|", ">"])
def test_a_command_goes_on_after_a_backslash(style):
    (service,) = config.loads(text_of(f"command: {style}", "  a --x \\", "  b\\ c \\", "    d")).services
    assert service.words == ("a", "--x", "b c", "d")


def test_what_a_shell_would_take_as_text_stays_text():
    (service,) = config.loads(text_of(r"""command: a %t_%p mqtt://h/$SYS/# '$B' ">c" \; 'd \ e' f>g""")).services
    assert service.words == ("a", "%t_%p", "mqtt://h/$SYS/#", "$B", ">c", ";", "d \\ e", "f>g")


@pytest.mark.parametrize(
    "lines",
    [
        ["command: a", "schedule: '@daily'"],
        ["zbroker: bridge sub:tcp://hall:1 topic:a"],
        ["zbroker: sql"],
        ["zbroker: sql --listen 127.0.0.1:5432"],
        ["zbroker: web"],
        ["zbroker: web --listen=localhost:80"],
        ["zbroker: kafka --listen [::1]:9092"],
        ["zbroker: console --behind-proxy"],
        ["zbroker: plain"],
        ["zbroker: bridge pull:tcp://127.0.0.1:1 topic:a --bind"],
        ["zbroker: bridge topic:a pub:ipc://feed --bind"],
    ],
)
def test_a_service_that_cannot_move_stays_on_the_first_node_when_the_cluster_grows(lines, tmp_path):
    grown = text_of(*lines)
    alone = grown.replace(', store: "127.0.0.1:5560"', "")
    for text in alone, grown, grown.replace("node: hall", "node: store"):
        (service,) = config.loads(text).services
        assert (service.one_of, service.nodes) == (False, ("hall",))
    (tmp_path / "dev.yaml").write_text("services:\n" + grown.partition("services:\n")[2])
    (service,) = read_dev_services(tmp_path / "dev.yaml", ["n1", "n2"], None)
    assert (service.one_of, service.nodes) == (False, ("n1",))


@pytest.mark.parametrize(
    "lines",
    [
        ["zbroker: sql --listen=0.0.0.0:5532"],
        ["zbroker: sql", "one_of: all"],
        ["command: sql"],
        ["zbroker: web --listen hall.lan:80"],
        ["zbroker: bridge pull:tcp://*:1 topic:a --bind --open"],
        ["zbroker: bridge pull:tcp://hall:1 topic:a"],
    ],
)
def test_other_services_move(lines):
    (service,) = config.loads(text_of(*lines)).services
    assert (service.one_of, service.nodes) == (True, ("hall", "store"))


@pytest.mark.parametrize("command", ["view run --config views.yaml", "notify", "backup nas", "sql"])
def test_a_command_without_an_open_socket_borrows_the_clusters_key(command, tmp_path):
    def key(*lines, cluster="  key: secret/cluster.key\n"):
        (service,) = config.loads(text_of(f"zbroker: {command}", *lines) + cluster, tmp_path / "node.yaml").services
        return service.key

    assert key() == tmp_path / "secret/cluster.key"
    assert key("key: own.key") == tmp_path / "own.key"
    assert key(cluster="") is None


@pytest.mark.parametrize(
    "entry",
    [
        "command: backup",
        "zbroker: app run a.py",
        "zbroker: work a --queue b -- sql",
        "zbroker: bridge pull:tcp://127.0.0.1:1 topic:a --bind",
        "zbroker: bridge --config bridges.yaml",
        "zbroker: web",
        "zbroker: kafka",
        "zbroker: console --behind-proxy",
        "zbroker: consume a",
    ],
)
def test_any_other_service_needs_its_own_key(entry):
    with pytest.raises(ConfigError, match="needs a 'key'") as caught:
        config.loads(text_of(entry) + "  key: cluster.key\n")
    assert caught.value.details["line"] == FIRST_LINE - 1


@pytest.mark.parametrize(
    ("lines", "line", "says"),
    [
        (["zbroker: brige a b"], 0, "brige"),
        (["zbroker: app"], 0, "expected a command"),
        (["zbroker: app run gone.py"], 0, "there is no file"),
        (["zbroker: backup --help"], 0, "would end at once"),
        (["zbroker: bridge topic:a sql:postgresql://ada:s3cret@db/x --table t"], 0, "needs --group"),
        (["zbroker: bridge mqtt://ada:s3cret@hall/# topic:a --tabel t"], 0, "--tabel"),
        (["zbroker: notify", "env: {ZBROKER_NOTIFY: ''}"], 0, "set ZBROKER_NOTIFY"),
        (["zbroker: notify --topic alarms"], 0, "need each other"),
        (["command: no-such-program"], 0, "no such program"),
        (["command: [sleep, 1]", "folder: gone"], 1, "there is no folder"),
        (["zbroker: web --static pagse"], 0, "no folder pagse"),
        (["zbroker: web --tls-cert gone.pem"], 0, "gone.pem"),
        (["zbroker: web --tls-cert node.yaml"], 0, "expected a certificate"),
        (["zbroker: web --anonymous gone.key"], 0, "gone.key"),
        (["zbroker: console --behind-proxy --tls-key node.yaml"], 0, "needs --tls-cert"),
        (["zbroker: work alarms --queue tickets -- no-such-program"], 0, "no such program"),
        (["zbroker: notify", "env: {ZBROKER_NOTIFY: 'jsno://hall/hook'}"], 0, "URL 1 (jsno)"),
        (["command: [sleep, 1]", "env_file: gone"], 1, "cannot be read"),
    ],
)
def test_config_check_tries_commands_and_files(tmp_path, lines, line, says):
    result = check(tmp_path, *lines)
    assert result.exit_code == 1
    assert f"node.yaml:{FIRST_LINE + line}:" in result.output
    assert says in result.output
    assert "s3cret" not in result.output


@pytest.mark.parametrize("listen", ["127.0.0.1:5560", "localhost:5553", "0.0.0.0:5550 --open"])
@pytest.mark.parametrize("command", ["web", "sql"])
def test_config_check_refuses_a_server_on_the_port_of_a_node(tmp_path, command, listen):
    result = check(tmp_path, f"zbroker: {command} --listen {listen}")
    assert result.exit_code == 1
    assert "needs for itself; choose another port with --listen" in result.stderr


@pytest.mark.parametrize("listen", ["127.0.0.1:5554", "192.0.2.1:5550 --open", "127.0.0.2:5550"])
def test_config_check_takes_a_server_beside_the_nodes(tmp_path, listen):
    assert check(tmp_path, f"zbroker: web --listen {listen}").exit_code == 0


def test_config_check_finds_a_sub_source_in_a_file_of_bridges(tmp_path):
    (tmp_path / "bridges.yaml").write_text("bridges: {daq: {source: 'sub:tcp://127.0.0.1:1', sink: 'topic:a'}}")
    assert "store twice" in check(tmp_path, "zbroker: bridge --config bridges.yaml").output
    assert check(tmp_path, "zbroker: bridge --config bridges.yaml", "nodes: [hall]").exit_code == 0


def test_config_check_names_a_script_that_others_may_write(tmp_path):
    (tmp_path / "job.py").touch()
    (tmp_path / "job.py").chmod(0o666)
    result = check(tmp_path, "command: [python3, job.py]")
    assert result.exit_code == 0
    assert f"other users may write {tmp_path / 'job.py'}" in result.output


@pytest.mark.parametrize("line", ["folder: /nas/jobs", "env_file: /nas/$$env", "env: {PATH: /nas/bin}"])
def test_config_check_skips_a_service_whose_share_does_not_answer(tmp_path, monkeypatch, line):
    probe = tmp_path / "probe.py"
    probe.write_text(
        "import os, runpy, threading\n"
        "os.path.isfile = lambda path: path.startswith(b'/nas/') and threading.Event().wait()\n"
        f"runpy.run_path({path_probe.__file__!r}, run_name='__main__')"
    )
    stat = os.stat

    def local_stat(path, **options):
        assert not str(path).startswith("/nas/")
        return stat(path, **options)

    monkeypatch.setattr(os, "stat", local_stat)
    monkeypatch.setattr(path_probe, "__file__", str(probe))
    monkeypatch.setattr(path_probe, "ANSWER_MAX_S", 0.05)
    result = check(tmp_path, "command: job", line)
    assert result.exit_code == 0
    assert "service one is not checked" in result.output


def test_an_env_file_is_read_as_saved_and_never_quoted(tmp_path):
    file = tmp_path / "env"
    file.write_bytes(b"\xef\xbb\xbf# passwords\r\nA=x=#1\r\n\r\nexport B='y z'\r\n")
    assert read_env_file(file) == {"A": "x=#1", "B": "y z"}
    file.write_text("A=1\ns3cret\n")
    with pytest.raises(ConfigError, match=r"env:2: expected NAME=value$"):
        read_env_file(file)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_an_env_file_has_comments_after_quotes_and_no_escapes(tmp_path, encoding):
    (tmp_path / "env").write_text('# a comment \\\nA="ü # x" # a comment\nexport\tB=\\v$C\n', encoding=encoding)
    assert read_env_file(tmp_path / "env") == {"A": "ü # x", "B": "\\v$C"}


@pytest.mark.parametrize("value", ["s3cret # checked", '"s3cret\nbDI=', "\u201cs3cret\u201d"])
def test_an_ambiguous_value_of_an_env_file_is_refused(tmp_path, value):
    (tmp_path / "env").write_text(f"A={value}\n", encoding="utf-8")
    with pytest.raises(ConfigError, match=r"env:1: .*quotes") as caught:
        read_env_file(tmp_path / "env")
    assert "s3cret" not in str(caught.value)


def test_the_nodes_of_dev_stand_in_for_those_of_the_file(tmp_path):
    file = tmp_path / "cluster.yaml"
    file.write_text("services: {a: {command: a, nodes: [hall], key: gone}, b: {command: b, nodes: [store, hall]}}")
    assert [one.nodes for one in read_dev_services(file, ["n1", "n2"], None)] == [("n1",), ("n2", "n1")]
    assert [(one.nodes, one.key) for one in read_dev_services(file, ["n1"], file)] == [(("n1",), file)] * 2


@pytest.mark.parametrize(
    "value",
    ["A=hush", "{A=hush}", "{A:hush, A:hush}", "{A: *hush}", "{A: !hush }", "{A: !hush!x }", "{A: \u201chush\u201d}"],
)
def test_an_error_quotes_nothing_from_env(tmp_path, value):
    with pytest.raises(ConfigError) as raised:
        config.loads(text_of("command: a", f"env: {value}"), tmp_path / "node.yaml")
    assert "hush" not in str(raised.value)


@pytest.mark.parametrize(
    ("command", "status", "says"),
    [
        ("A=hush sleep 1", 1, "move the variable"),
        ("python3 -u gone.py", 0, "gone.py does not exist"),
        ("python3 job.py", 0, "syntax error in line 1"),
        ("sh -c 'dump | gzip'", 0, "counts as a success"),
        ("sh -c 'set -o pipefail; dump | gzip'", 0, ""),
        ("""sh -c 'grep "a|b" log | head || true'""", 0, ""),
        ("python3 -X dev -c '1 | 2'", 0, ""),
    ],
)
def test_the_check_foresees_what_a_scheduled_run_would_show_late_or_never(tmp_path, command, status, says):
    (tmp_path / "job.py").write_text("print(hush")
    result = check(tmp_path, f"command: {command}", "nodes: all", "schedule: '@daily'")
    assert result.exit_code == status
    assert says in result.stderr
    assert ("service one" in result.stderr) == bool(says)
    assert "hush" not in result.stderr


@pytest.mark.parametrize("listener", ["http", "kafka", "plain"])
def test_config_check_refuses_a_server_on_another_port_of_its_node(tmp_path, listener):
    file = tmp_path / "node.yaml"
    file.write_text(text_of("zbroker: web --listen 127.0.0.1:8080") + f"{listener}: 127.0.0.1:8080\n")
    assert "8080, which hall needs for itself" in CliRunner().invoke(cli, ["config", "check", str(file)]).stderr


def test_dev_shows_each_warning_about_its_services_once(tmp_path, capsys):
    services = tmp_path / "services.yaml"
    services.write_text("services:\n  one:\n    command: sh missing.sh\n")
    node._check_services(node.write_configs(tmp_path / "data", 2, 5550, services=services))
    assert capsys.readouterr().err.count("missing.sh does not exist") == 1


def test_only_a_scheduled_service_may_compute_an_app_afresh(tmp_path):
    (tmp_path / "a.py").touch()
    entry = "zbroker: app run a.py --afresh --yes --until-end"
    assert "found --afresh" in str(check(tmp_path, entry).output)
    assert check(tmp_path, entry, "nodes: all", "schedule: '@daily'").exit_code == 0


@pytest.mark.parametrize("service", ["", "totals"])
def test_advice_to_run_afresh_tells_a_service_to_do_it_by_hand(service, monkeypatch, capsys):
    monkeypatch.setenv("ZBROKER_SERVICE", service)
    print_error("run the app with --afresh")
    assert ("Never add --afresh to this service" in capsys.readouterr().err) == bool(service)
