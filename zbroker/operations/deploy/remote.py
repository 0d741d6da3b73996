"""Does the work of `zbroker cluster deploy` on one machine, as root, for the length of one ssh session.

`ssh.Session` sends this file's source to the machine's Python, where zbroker may not be installed, so it uses only the
standard library. Each request is a line of JSON with the name of a function in this file and its arguments. Each is
safe to repeat, and is completed even if the connection breaks. An empty line only shows that the other end is still
there.

A *release* is a node's files, its systemd unit and its virtual environment. Files are first *staged*, which stores them
under their hashes in `CONTENTS`. `switch` later puts them into the node's folder, and restarts or reloads the node. The
node's *record* in `STATE` has its current and its previous release (`model.Record`).

A deployment locks the machine, looks at what is installed, stages files and installs an environment. It then checks the
configuration in a *preview*, a temporary imitation of the node's folder, switches, and prunes what no release needs.

Services can put links into a node's folder, and root must not be led elsewhere by them. So root never opens a path in
there, and leaves that to a process of the nodes' user (`_as_user`).
"""

from __future__ import annotations

import base64
import contextlib
import fcntl
import hashlib
import importlib.util
import json
import os
import pwd
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

USER = "zbroker"
HOME = Path("/var/lib/zbroker")
UNITS = Path("/etc/systemd/system")
ENVIRONMENTS = Path("/opt/zbroker/envs")
STATE = Path("/opt/zbroker/deploy")
CONTENTS = STATE / "contents"
COMMAND = Path("/usr/local/bin/zbroker")
LOCK = "/run/zbroker-deploy.lock"
SILENCE_S = 40
"""A session ends after this long without a byte, or a computer that has vanished would keep the lock for hours."""
LOCK_WAIT_S = SILENCE_S + 5
PIECE = 4096
RELOAD_WAIT_S = 130
CHECK_WAIT_S = 600
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"

_OWNER_ADVICE = (
    f". If that path is or passes through a link, remove the link. Otherwise run `sudo chown -hR {USER}: {HOME}/NODE`; "
    "unlike a plain chown, that command follows no link"
)
_DESCRIBE = """
import hashlib, importlib.metadata, json, pathlib, zbroker
from zbroker.protocol.features import FEATURE_LEVEL
root = pathlib.Path(zbroker.__file__).parent
files = [file for file in root.rglob("*") if file.is_file() and "__pycache__" not in file.parts]
print(json.dumps({
    "version": zbroker.__version__,
    "level": FEATURE_LEVEL,
    "files": {str(file.relative_to(root.parent)): hashlib.sha256(file.read_bytes()).hexdigest() for file in files},
    "packages": [each.name for each in importlib.metadata.distributions()],
    "requested": [each.name for each in importlib.metadata.distributions() if each.read_text("REQUESTED") is not None],
}))
"""


class Failure(Exception):
    """A request has failed, for a reason that the user can read."""


def _run(*words: str | Path, **options: Any) -> str:
    done = subprocess.run(words, input="", capture_output=True, errors="replace", **options)
    if done.returncode:
        lines = (done.stderr or done.stdout).strip().splitlines()
        raise Failure("\n".join(lines[-20:]) or f"{words[0]} has exited with status {done.returncode}")
    return str(done.stdout)


def _outcome(function: Callable[..., Any], *arguments: Any) -> str:
    try:
        return json.dumps({"result": function(*arguments)})
    except (Failure, OSError, subprocess.TimeoutExpired) as error:
        return json.dumps({"error": str(error)})


def _as_user(function: Callable[..., Any], *arguments: Any) -> Any:
    """Calls a function in a process of the nodes' user, and returns its result."""
    try:
        user = pwd.getpwnam(USER)
    except KeyError:
        raise Failure(f"a node is installed, but its user is missing; run `sudo useradd --system {USER}`") from None
    reading, writing = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            os.setsid()
            os.initgroups(USER, user.pw_gid)
            os.setgid(user.pw_gid)
            os.setuid(user.pw_uid)
            os.environ.clear()
            os.environ.update(PATH=PATH, HOME=user.pw_dir, USER=USER, LANG="C.UTF-8", PYTHONDONTWRITEBYTECODE="1")
            with open(writing, "w") as pipe:
                pipe.write(_outcome(function, *arguments))
        finally:
            os._exit(0)
    os.close(writing)
    with open(reading) as pipe:
        reply = json.loads(pipe.read() or '{"error": "the process has ended without a result"}')
    os.waitpid(child, 0)
    if "error" in reply:
        raise Failure(reply["error"] + (_OWNER_ADVICE if "[Errno 13]" in reply["error"] else ""))
    return reply["result"]


def _write(path: Path, content: bytes, mode: int = 0o600) -> None:
    """Replaces a file atomically and durably."""
    path.parent.mkdir(parents=True, exist_ok=True)
    draft = path.with_name(".zbroker-draft")
    draft.unlink(missing_ok=True)
    try:
        with open(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        draft.replace(path)
    except OSError as error:
        draft.unlink(missing_ok=True)  # it may have filled the disk
        raise OSError(error.errno, error.strerror, str(path)) from None
    folder = os.open(path.parent, os.O_RDONLY)
    os.fsync(folder)
    os.close(folder)


def _unit(node: str) -> str:
    return f"zbroker-{node}.service"


def _property(node: str, name: str) -> str:
    return _run("systemctl", "show", "--value", "--property", name, _unit(node)).strip()


def _variables(node: str) -> dict[str, str]:
    return dict(word.split("=", 1) for word in shlex.split(_property(node, "Environment")))


def _record(node: str) -> Any:
    file = STATE / f"{node}.json"
    return json.loads(file.read_bytes()) if file.exists() else {}


def _hashes(folder: Path, paths: list[str]) -> dict[str, Any]:
    return {
        path: {"digest": hashlib.sha256(file.read_bytes()).hexdigest(), "is_executable": os.access(file, os.X_OK)}
        for path in paths
        if (file := folder / path).is_file()
    }


def _load(files: dict[str, Any]) -> dict[str, tuple[bytes, int]]:
    return {
        path: ((CONTENTS / file["digest"]).read_bytes(), 0o700 if file["is_executable"] else 0o600)
        for path, file in files.items()
    }


def _fill(folder: Path, loaded: dict[str, tuple[bytes, int]], removed: list[str]) -> None:
    for path in removed:
        if (folder / path).is_file():
            (folder / path).unlink()
    # A node that restarts in between must not find a service without its program.
    for path in sorted(loaded, key=lambda path: path.endswith(".yaml")):
        _write(folder / path, *loaded[path])


def _make_users_folder(folder: Path) -> None:
    if not os.path.lexists(folder):
        folder.mkdir(0o700, parents=True)
        user = pwd.getpwnam(USER)
        os.lchown(folder, user.pw_uid, user.pw_gid)


# Looking ---


def try_lock() -> bool:
    """Locks the machine until the session ends, unless another session has the lock."""
    descriptor = os.open(LOCK, os.O_CREAT | os.O_WRONLY, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(descriptor)
        return False
    return True


def lock() -> None:
    """Locks the machine. It waits for as long as the session of a lost computer can last."""
    try:
        _wait(try_lock, LOCK_WAIT_S, "another deployment is running, or is completing its last step; try again later")
    except Failure as failure:
        # A session that hangs does not end by itself.
        holders = re.findall(rf"FLOCK.* (\d+) \w+:\w+:{os.stat(LOCK).st_ino} ", Path("/proc/locks").read_text())
        advice = f". If its computer is gone, run `sudo kill {holders[0]}` on the machine" if holders else ""
        raise Failure(f"{failure}{advice}") from None


def check_machine() -> list[str]:
    """Checks that the machine can run a node. Returns the nodes that are enabled or running."""
    if tuple(sys.version_info) < (3, 11):
        raise Failure("python3 is older than 3.11; upgrade the system, and run `sudo apt install python3 python3-venv`")
    if not Path("/run/systemd/system").is_dir():
        raise Failure("systemd is not running; run `sudo apt install systemd-sysv` there, and reboot")
    if importlib.util.find_spec("ensurepip") is None:
        raise Failure("Python cannot create virtual environments; run `sudo apt install python3-venv` there")
    units = [unit for unit in UNITS.glob(_unit("*")) if unit.is_file() and b"zbroker run " in unit.read_bytes()]
    nodes = [unit.stem.removeprefix("zbroker-") for unit in units]
    return [node for node in nodes if is_running(node) or _is_enabled(node)]


def _wait(is_done: Callable[[], bool], seconds: float, problem: str) -> None:
    deadline = time.monotonic() + seconds
    while not is_done():
        if time.monotonic() > deadline:
            raise Failure(problem)
        time.sleep(0.3)


def is_running(node: str) -> bool:
    """Returns whether a node has a process."""
    return _property(node, "MainPID") != "0"


def _is_enabled(node: str) -> bool:
    return _property(node, "UnitFileState") == "enabled"


def look(node: str, paths: list[str]) -> dict[str, Any]:
    """Returns a node's record and unit, and the hashes of the given files and of all deployed files."""
    _check_drop_ins(node)
    record = _record(node)
    paths = [*paths, *record.get("written", ()), *(record.get("previous") or {}).get("files", ())]
    unit = UNITS / _unit(node)
    named = re.search(r"path=(\S+/zbroker) ", _property(node, "ExecStart"))
    command = named[1] if named else shutil.which("zbroker", path=_variables(node).get("PATH", PATH))
    environment = str(Path(command).resolve().parents[1]) if command else ""
    used = record["current"]["environment"]["path"] if record.get("current") else environment
    return {
        "record": record,
        "files": _as_user(_hashes, HOME / node, paths) if (HOME / node).exists() else {},
        "unit": unit.read_text("utf-8") if unit.exists() else "",
        "environment": environment,
        "is_broken": bool(used and unit.exists()) and not _is_installed(used),
        "is_running": is_running(node),
        "is_enabled": _is_enabled(node),
    }


def _check_drop_ins(node: str) -> None:
    for file in _property(node, "DropInPaths").split():
        with contextlib.suppress(FileNotFoundError):  # systemd lists a removed file until `daemon-reload`
            if re.search(rb"(?m)^\s*(ExecStart\s*=.*/zbroker |Environment\s*=.*\bPATH=)", Path(file).read_bytes()):
                raise Failure(
                    f"{file} sets PATH or the path of zbroker, so the node would not run the deployed packages; move "
                    f"that setting to {node}/{_unit(node)} in your folder"
                )


def read(node: str, path: str, digest: str) -> Any:
    """Returns the content of a deployed file, or else of the file in the node's folder."""

    def encoded(file: Path) -> str:
        return base64.b64encode(file.read_bytes()).decode()

    return _as_user(encoded, HOME / node / path) if lacking([digest]) else encoded(CONTENTS / digest)


def describe(environment: str) -> Any:
    """Returns the version, feature level and files of an environment's zbroker, and the names of all its packages."""
    python = shutil.which("python3", path=f"{environment}/bin:{PATH}")
    return json.loads(_as_user(_run, python, "-I", "-c", _DESCRIBE))


def journal(node: str) -> str:
    """Returns the end of a node's log."""
    return _run("journalctl", "--unit", _unit(node), "--output=cat", "--lines=20")


# Staging and checking ---


def prepare(environment: str) -> bool:
    """Creates the user and root's folders. Returns whether an environment is installed, and works."""
    try:
        pwd.getpwnam(USER)
    except KeyError:
        _run("useradd", "--system", USER)
    for folder in (STATE.parent, STATE, ENVIRONMENTS):
        folder.mkdir(parents=True, exist_ok=True)
        status = folder.stat()
        if status.st_uid != 0 or status.st_mode & 0o022:
            raise Failure(f"only root may write to {folder}; run `sudo chown root: {folder}; sudo chmod 755 {folder}`")
    CONTENTS.mkdir(0o700, exist_ok=True)
    return _is_installed(environment)


def _is_installed(environment: str) -> bool:
    """Returns whether an environment is complete and works. After a system upgrade, its Python may be another one."""
    is_deployed = Path(environment).parent == ENVIRONMENTS
    if not Path(environment, "complete" if is_deployed else "bin/zbroker").exists():
        return False
    python = f"{environment}/bin/python3" if is_deployed else shutil.which("python3", path=f"{environment}/bin:{PATH}")
    words = (str(python), "-I", "-B", "-c", "import zbroker")
    try:
        if is_deployed:
            _run(*words)
        else:
            _as_user(_run, *words)  # root runs no code that others may have written
    except (Failure, OSError):
        return False
    return True


def lacking(digests: list[str]) -> list[str]:
    """Returns the hashes whose content is not staged."""
    return sorted(set(digests) - {file.name for file in CONTENTS.glob("*")})


def store(encoded: str) -> None:
    """Stages a file's content."""
    content = base64.b64decode(encoded)
    _write(CONTENTS / hashlib.sha256(content).hexdigest(), content)


def install(environment: str, files: dict[str, Any], arguments: list[str]) -> None:
    """Creates an environment, by running pip in a folder with the given files."""
    try:
        _install(environment, files, arguments)
    except (Failure, OSError):
        shutil.rmtree(environment, ignore_errors=True)  # it may have filled the disk
        raise


def _install(environment: str, files: dict[str, Any], arguments: list[str]) -> None:
    _run(sys.executable, "-I", "-m", "venv", "--clear", environment)
    with tempfile.TemporaryDirectory(dir=STATE) as folder:
        _fill(Path(folder), _load(files), [])
        pip = [f"{environment}/bin/python", "-I", "-m", "pip", "--disable-pip-version-check", "--no-input"]
        _run(*pip, "install", "--quiet", *arguments, cwd=folder)
    _run("sync", "--file-system", environment)
    _write(Path(environment, "complete"), b"")


def check(node: str, files: dict[str, Any], environment: str, options: list[str]) -> Any:
    """Runs `config check` on a preview of the node's folder. Returns its exit status and its standard error."""
    preview = STATE / "check" / node
    loaded = _load(files)
    deployed = {HOME / node / path for path in _record(node).get("written", ())}
    variables = _variables(node) | {"PATH": f"{environment}/bin:{PATH}"}

    def run() -> tuple[int, str]:
        shutil.rmtree(preview, ignore_errors=True)  # only empties it, since this user may not change its parent
        try:
            _fill(preview, loaded, [])
            _link_others(HOME / node, preview, deployed)
            os.environ.update(variables)
            words = [f"{environment}/bin/zbroker", "config", "check", str(preview / "node.yaml"), *options]
            done = subprocess.run(words, input="", capture_output=True, errors="replace", timeout=CHECK_WAIT_S)
            return done.returncode, done.stderr.replace(f"{preview}/", "").strip()
        finally:
            shutil.rmtree(preview, ignore_errors=True)

    _make_users_folder(preview)
    return _as_user(run)


def send_test(node: str, environment: str, urls: list[str], variables: dict[str, str]) -> None:
    """Sends a test message to notification URLs. The URLs stay out of the process list."""
    variables = _variables(node) | variables | {"ZBROKER_NOTIFY": " ".join(urls)}

    def run() -> None:
        os.environ.update(variables)
        _run(f"{environment}/bin/zbroker", "notify", "--test", timeout=CHECK_WAIT_S)

    _as_user(run)


def _link_others(folder: Path, preview: Path, deployed: set[Path]) -> None:
    """Links the files that a deployment leaves alone into the preview."""
    for entry in folder.glob("*"):
        twin = preview / entry.name
        if entry in deployed or entry.name == "__pycache__":
            continue
        if twin.exists() and twin.is_dir() != entry.is_dir():
            raise Failure(f"{entry} is in the way of a file or folder with that name; move it away")
        if twin.is_dir() or any(entry in path.parents for path in deployed):
            twin.mkdir(exist_ok=True)
            _link_others(entry, twin, deployed)
        elif not twin.exists():
            twin.symlink_to(entry)


# Switching ---


def remember(node: str, fields: dict[str, Any]) -> None:
    """Updates a node's record."""
    _write(STATE / f"{node}.json", json.dumps(_record(node) | fields).encode())


def _put(node: str, files: dict[str, Any]) -> None:
    """Makes `files` the deployed files.

    The record first gets both the old and the new hash of each file. So after an interruption, either version is known
    as a deployed one.
    """
    old = _record(node).get("written", {})
    new = {path: [file["digest"]] for path, file in files.items()}
    remember(node, {"written": {path: old.get(path, []) + new.get(path, []) for path in old | new}})
    _make_users_folder(HOME / node)
    present = _as_user(_hashes, HOME / node, list(files))
    changed = {path: file for path, file in files.items() if present.get(path) != file}
    _as_user(_fill, HOME / node, _load(changed), [path for path in old if path not in new])
    remember(node, {"written": new})


def _reload(node: str) -> None:
    """Reloads a node and waits for the result."""
    before = _property(node, "StatusText")
    _run("systemctl", "kill", "--kill-who=main", "--signal=HUP", _unit(node))

    def has_reloaded() -> bool:
        status = _property(node, "StatusText")
        log = "" if status == before else status
        if refusal := re.search("nothing was reloaded.*", log):
            raise Failure(refusal[0])
        return "reloaded `services:`" in log

    advice = "" if before else ". Its unit needs `Type=notify`"
    _wait(
        has_reloaded, RELOAD_WAIT_S, f"{node} has not confirmed its reload; see `journalctl -u {_unit(node)}`{advice}"
    )


def _mark_stopped(node: str, apps: list[str]) -> None:
    """Writes the file that tells a node which apps this deployment has stopped.

    The file is locked until the session ends. If the node finds it unlocked, the deployment was interrupted and has
    left the apps stopped, which is a finding.
    """
    file = STATE / f"{node}.stopped"
    if apps:
        _write(file, "\n".join(apps).encode(), 0o644)
        fcntl.flock(os.open(file, os.O_RDONLY), fcntl.LOCK_SH)
    else:
        file.unlink(missing_ok=True)


def set_stopped_apps(node: str, files: dict[str, Any], apps: list[str], seconds: float) -> None:
    """Reloads a node with files that lack the given apps, and waits until the apps' processes have ended."""
    _mark_stopped(node, apps)
    remember(node, {"stopped_apps": apps})
    _put(node, files)
    if is_running(node):
        _reload(node)
    marks = {f"ZBROKER_SERVICE={app}".encode() for app in apps}

    def is_worker(process: Path) -> bool:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            if f"/{_unit(node)}" in (process / "cgroup").read_text():
                return not marks.isdisjoint((process / "environ").read_bytes().split(b"\0"))
        return False

    _wait(lambda: not any(map(is_worker, Path("/proc").glob("[0-9]*"))), seconds, f"a worker on {node} does not stop")


def switch(releases: dict[str, Any], restarted: list[str], services: dict[str, list[str]]) -> None:
    """Gives nodes their releases. Starts the nodes in `restarted` anew, and reloads the other nodes."""
    for node, release in releases.items():
        remember(node, {"unconfirmed": services[node]})
        _put(node, release["files"])
        _write(UNITS / _unit(node), release["unit"].encode(), 0o644)
        if COMMAND.is_symlink() or not COMMAND.exists():
            COMMAND.unlink(missing_ok=True)
            COMMAND.symlink_to(f"{release['environment']['path']}/bin/zbroker")
    _run("systemctl", "enable", "--no-reload", *map(_unit, releases))
    _run("systemctl", "daemon-reload")
    if units := [_unit(node) for node in restarted]:
        with contextlib.suppress(Failure):  # this fails for a new unit, which systemd has not loaded
            _run("systemctl", "reset-failed", *units)
        try:
            _run("systemctl", "restart", *units)
        except Failure as error:
            raise Failure("\n".join([str(error), *map(journal, restarted)])) from None
    for node, release in releases.items():
        if node not in restarted:
            _reload(node)
        remember(node, {"current": release, "stopped_apps": []})
        _mark_stopped(node, [])


def _releases() -> list[Any]:
    records = [_record(file.stem) for file in STATE.glob("*.json")]
    return [record[name] for record in records for name in ("current", "previous") if record.get(name)]


def prune_contents() -> None:
    """Removes the staged files that belong to no current or previous release."""
    needed = {CONTENTS / file["digest"] for release in _releases() for file in release["files"].values()}
    for file in set(CONTENTS.glob("*")) - needed:
        file.unlink()


def prune() -> None:
    """Removes the environments and staged files that belong to no current or previous release."""
    prune_contents()
    for folder in set(ENVIRONMENTS.glob("*")) - {Path(release["environment"]["path"]) for release in _releases()}:
        (folder / "complete").unlink(missing_ok=True)
        shutil.rmtree(folder)


def _receive() -> bytes:
    """Returns the next line; nothing if the input has ended. A slow link has `SILENCE_S` for each piece."""
    line = bytearray()
    while not line.endswith(b"\n"):
        signal.alarm(SILENCE_S)
        if not (piece := sys.stdin.buffer.readline(PIECE)):
            return b""
        line += piece
    return bytes(line)


def _send(reply: bytes) -> None:
    for start in range(0, len(reply), PIECE):
        signal.alarm(SILENCE_S)
        sys.stdout.buffer.write(reply[start : start + PIECE])
        sys.stdout.buffer.flush()


def _serve() -> None:
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    os.umask(0o022)
    os.chdir("/")
    os.environ["PATH"] = PATH
    signal.signal(signal.SIGALRM, signal.SIG_DFL)  # it ends the process, also inside a read or a write that blocks
    while line := _receive():
        if line.strip():
            signal.alarm(0)
            name, *arguments = json.loads(line)
            _send(f"zbroker-reply {_outcome(globals()[name], *arguments)}\n".encode())


if __name__ == "__main__":
    _serve()
