"""Debian 12 machines with a real systemd and a real sshd: containers of systemd-nspawn on a `Lan`."""

import contextlib
import fcntl
import hashlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import psutil

from support.patience import PATIENCE
from support.tools import missing, need
from zbroker.testing.lan import why_not
from zbroker.testing.nodes import wait_for

PACKAGES = "systemd,systemd-sysv,dbus,openssh-server,sudo,procps,python3,python3-venv"
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin"
ROOT = Path(__file__).parents[2]
CACHE = Path.home() / ".cache" / "zbroker-tests"


def debian_image():
    """Returns the root folder of a fresh Debian. The first call on a computer builds it, which takes a minute."""
    if reason := why_not():
        missing(reason)
    need("systemd-nspawn")
    image = CACHE / f"bookworm-{hashlib.sha256(PACKAGES.encode()).hexdigest()[:8]}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not image.exists():
            unfinished = Path(tempfile.mkdtemp(dir=CACHE))
            options = ["--variant=minbase", f"--include={PACKAGES}"]
            subprocess.run([need("debootstrap"), *options, "bookworm", unfinished], check=True)
            (unfinished / "etc/machine-id").write_text("")  # each machine makes its own
            unfinished.chmod(0o755)
            unfinished.rename(image)
    return image


def wheels(folder, source=ROOT, extras=""):
    """Fills a folder with the wheels of a checkout and its dependencies for the machines' Python, and returns it."""
    pip = [sys.executable, "-m", "pip", "--quiet"]
    with tempfile.TemporaryDirectory() as copy:  # a build leaves files in its source
        shutil.copytree(source / "zbroker", Path(copy, "zbroker"))
        for file in filter(Path.is_file, source.iterdir()):
            shutil.copy(file, copy)
        subprocess.run([*pip, "wheel", "--no-deps", "--wheel-dir", folder, copy], check=True)
    (wheel,) = folder.glob("zbroker-*.whl")
    wanted = f"{wheel}[{extras}]" if extras else wheel
    download = [*pip, "download", "--python-version=3.11", "--only-binary=:all:", wanted, "backports.zstd"]
    cache = CACHE / "wheels"
    from_cache = [*download, "--dest", folder, "--no-index", "--find-links", cache]
    if subprocess.run(from_cache, capture_output=True).returncode:
        subprocess.run([*download, "--dest", folder], check=True)
        shutil.copytree(folder, cache, ignore=shutil.ignore_patterns("zbroker-*"), dirs_exist_ok=True)
    return folder


def released(commit, extras):
    """Returns a cached checkout of a commit, with its `wheels` in a folder of that name."""
    checkout = CACHE / f"{commit}-{extras}"
    if not checkout.exists():
        archive = subprocess.run([need("git"), "archive", commit], cwd=ROOT, capture_output=True)
        if archive.returncode:
            missing(f"commit {commit} is not here; a shallow clone needs `git fetch --unshallow`")
        unfinished = Path(tempfile.mkdtemp(dir=CACHE))
        subprocess.run([need("tar"), "-x"], cwd=unfinished, input=archive.stdout, check=True)
        wheels(unfinished / "wheels", unfinished, extras)
        with contextlib.suppress(OSError):  # another test was quicker
            unfinished.rename(checkout)
    return checkout


@contextlib.contextmanager
def _control_groups():
    """Yields a new control group below this process's own, in each hierarchy that systemd tracks processes with.

    Machines in the same group would take each other's units for their own.
    """
    own = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    mounts = [("", ""), ("unified", ""), ("systemd", "name=systemd")]
    parents = [Path(f"/sys/fs/cgroup/{mount}{own[name]}") for mount, name in mounts if name in own]
    groups = [tempfile.mkdtemp(prefix="zbroker-", dir=each) for each in parents if (each / "cgroup.procs").exists()]
    try:
        yield groups
    finally:
        for group in groups:
            for folder, _, _ in os.walk(group, topdown=False):
                os.rmdir(folder)


class SystemdMachine:
    """A machine that runs during a `with` block, and is deleted afterwards. It reaches only its `Lan`.

    Attributes:
        root: the machine's `/`, as this process sees it.
    """

    def __init__(self, lan, name, folder):
        self.name = name
        self.address = lan.addresses[name]
        self.root = folder / "root"
        self._lan = lan
        self._folder = folder
        self._cleanup = contextlib.ExitStack()
        self._container = None

    def __enter__(self):
        image = debian_image()
        changes, work = self._folder / "changes", self._folder / "work"
        with contextlib.ExitStack() as stack:
            for folder in (self.root, changes, work):
                folder.mkdir(parents=True)
                stack.callback(shutil.rmtree, folder)
            layers = f"lowerdir={image},upperdir={changes},workdir={work}"
            subprocess.run(["mount", "-t", "overlay", "overlay", "-o", layers, self.root], check=True)
            stack.callback(subprocess.run, ["umount", self.root], check=True)
            (self.root / "etc/hostname").write_text(f"{self.name}\n")
            (self.root / "etc/hosts").write_text(f"127.0.0.1 localhost\n127.0.1.1 {self.name}\n")
            (self.root / "etc/resolv.conf").write_text("")
            self._groups = stack.enter_context(_control_groups())
            stack.callback(self.lose_power)
            self.boot()
            self._cleanup = stack.pop_all()
        return self

    def __exit__(self, *_):
        self._cleanup.close()

    def boot(self):
        """Starts the machine, and waits until systemd has started all units."""
        options = ["--boot", "--register=no", "--keep-unit", "--console=pipe", "--resolv-conf=off", "--link-journal=no"]
        options += [f"--machine={self.name}-{os.getpid()}", f"--hostname={self.name}", f"--directory={self.root}"]
        join_groups = "".join(f"echo $$ > '{group}/cgroup.procs'; " for group in self._groups)
        log = self._folder / "console.log"
        with self._lan.inside(self.name), log.open("ab") as output:
            self._container = subprocess.Popen(
                ["sh", "-ec", join_groups + 'exec "$@"', "sh", "systemd-nspawn", *options],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

        def has_booted():
            assert self._container.poll() is None, log.read_text()
            if self._init() is None:
                return False
            return self.run("systemctl is-system-running --wait", check=False).stdout.strip() in ("running", "degraded")

        wait_for(has_booted, PATIENCE, f"{self.name} to boot")

    def lose_power(self):
        """Ends all of the machine's processes at once."""
        if self._container is None or self._container.poll() is not None:
            return
        (self._init() or self._container).send_signal(signal.SIGKILL)
        self._container.wait(PATIENCE)

    def run(self, script, *, check=True, timeout=300):
        """Runs shell commands as the machine's root, and returns the `CompletedProcess`."""
        command = [need("nsenter"), f"--target={self._init().pid}", "--all", "sh", "-ec", script]
        variables = {"PATH": PATH, "HOME": "/root", "LANG": "C.UTF-8"}
        done = subprocess.run(command, env=variables, input="", capture_output=True, text=True, timeout=timeout)
        assert not (check and done.returncode), f"{self.name}: {script}\n{done.stdout}{done.stderr}"
        return done

    def _init(self):
        for child in psutil.Process(self._container.pid).children():
            with contextlib.suppress(psutil.NoSuchProcess):
                if child.name() == "systemd":
                    return child
        return None
