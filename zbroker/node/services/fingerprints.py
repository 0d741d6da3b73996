"""Computes fingerprints, which are short hashes, of a service's program and of its `env_file`.

A node compares them to notice that a running service's files were edited, or that nodes have different files for one
service. A *program* is the files that the entry names, with the local modules and scripts that they import or start.
The result has one fingerprint for each *part* of the service: the program, its native binaries, and the `env_file`.

A node runs `main` in a child process, because a thread that hangs on a dead share could keep the node from ending.
That process has no installed packages.

Each line of input has the arguments of `fingerprints` as JSON. Each line of output has such a line and its result.
"""

from __future__ import annotations

import codecs
import contextlib
import functools
import hashlib
import json
import os
import re
import sys
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from zbroker.node.services.references import SCRIPTS, References, of_script

FILES_MAX = 500
"""How many files of one program are compared."""
TEXT_BYTES_MAX = 1 << 20
"""A larger file is hashed as it is, and its imports are not followed."""
SECRET_BYTES = 2
SECRET_ROUNDS = 100_000
MISSING = "missing"
PROGRAM = "program 2"
"""The name of the program's part. Raise its number whenever the choice of files changes.

Only parts of the same name are compared, so nodes of two versions then do not seem to have different programs.
"""


class _File(NamedTuple):
    """What a file contains. Only a native binary has a `processor`, and only a script has `named`."""

    digest: str
    processor: str = ""
    named: References | None = None


def fingerprints(name: str, folder: str, named: References, env_file: str) -> dict[str, str]:
    """Returns a fingerprint for each part of a service. A part that cannot be read now is left out.

    Binaries for different processors are different parts, so that they are never compared.
    """
    parts = {}
    with contextlib.suppress(OSError, ValueError):
        digests: dict[str, list[str]] = {PROGRAM: []}
        for _, file in program_files(Path(folder), named):
            digests[PROGRAM].append("binary" if file.processor else file.digest)
            if file.processor:
                digests.setdefault(f"{PROGRAM} {file.processor}", []).append(file.digest)
        parts = {part: hashlib.sha256(" ".join(found).encode()).hexdigest()[:8] for part, found in digests.items()}
    with contextlib.suppress(OSError, ValueError):
        if env_file:
            parts["env_file"] = _variables(name, Path(env_file))
    return parts


def _variables(name: str, file: Path) -> str:
    if not file.is_file():
        return MISSING
    data = file.read_bytes()
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        data = data.decode("utf-16", errors="replace").encode()
    lines = [line.strip() for line in data.removeprefix(codecs.BOM_UTF8).splitlines()]
    settings = [line for line in lines if line and not line.startswith(b"#")]
    settings.sort(key=lambda line: line.partition(b"=")[0])
    return _blind(name, b"\n".join(settings))


@functools.lru_cache(maxsize=1024)
def _blind(salt: str, secret: bytes) -> str:
    """Returns a hash of an `env_file` that hardly helps to guess its passwords.

    Fingerprints go to other nodes, unencrypted in a cluster without keys. So the hash is slow to compute, and so short
    that many passwords have the same one.
    """
    return hashlib.pbkdf2_hmac("sha256", secret, salt.encode(), SECRET_ROUNDS, SECRET_BYTES).hex()


def program_files(folder: Path, entry: References) -> Iterator[tuple[Path, _File]]:
    """Yields the files that an entry names, and the modules and programs beside them that they import or start."""
    folders = [folder / name for name in entry.folders]
    waiting = [_as_program(folder / file) for file in entry.files]
    waiting += _find(entry, folder, folder, [folder, *folders])
    seen: set[str] = set()
    while waiting and len(seen) < FILES_MAX:
        path, root = waiting.pop(0)
        if (real := os.path.realpath(path)) in seen:
            continue
        seen.add(real)
        file = _look_at(path)
        yield path, file
        if file.named:
            folders += [base / name for name in file.named.folders for base in (folder, path.parent)]
            waiting += _find(file.named, folder, path.parent, list(dict.fromkeys([root, *folders])))


def _as_program(path: Path) -> tuple[Path, Path]:
    """Returns the file that runs for a path, and the folder in which Python looks for that file's imports."""
    if os.path.isdir(path):
        path /= "__main__.py"
    return path, Path(os.path.realpath(path)).parent


def _find(named: References, folder: Path, beside: Path, roots: Sequence[Path]) -> Iterator[tuple[Path, Path]]:
    """Yields the existing files that a script in the folder `beside` refers to, each with the folder of its imports."""
    for word in named.words:
        for path in (*(base / word.lstrip("/") for base in (folder, *roots)), beside / os.path.basename(word)):
            if os.path.isfile(path) and (word.endswith(SCRIPTS) or _is_own_executable(word, path)):
                yield _as_program(path)
    for module in named.modules:
        name = module.lstrip(".")
        if level := len(module) - len(name):
            package = beside.joinpath(*[os.pardir] * (level - 1))
            yield from ((path, roots[0]) for path in _module_files(package, name))
        else:
            bases = [*roots, folder] if name.endswith(".__main__") else roots  # `-m` looks in the working folder
            yield from ((path, base) for base in bases for path in _module_files(base, name))


def _is_own_executable(word: str, path: Path) -> bool:
    """Leaves out the interpreters of virtual environments, and data files on shares that make all files executable."""
    return word == f"./{path.stem}" and os.access(path, os.X_OK)


def _module_files(root: Path, module: str) -> Iterator[Path]:
    """Yields the files below a folder that the import of a module runs."""
    for name in filter(None, module.split(".")):
        yield from filter(Path.is_file, (root / f"{name}.py", root / name / "__init__.py"))
        root /= name


def _look_at(path: Path) -> _File:
    if not path.is_file():
        return _File(MISSING)
    found = path.stat()
    return _read(path, (found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns))


@functools.lru_cache(maxsize=4096)
def _read(path: Path, _version: tuple[int, ...]) -> _File:
    with path.open("rb") as file:
        data = file.read(TEXT_BYTES_MAX)
        if len(data) == TEXT_BYTES_MAX or b"\0" in data:
            file.seek(0)
            return _File(hashlib.file_digest(file, "sha256").hexdigest(), _processor(data))
    # pip writes the machine's own path into a script's first line.
    text = re.sub(rb"\A#!\S*/", b"#!", data).replace(b"\r\n", b"\n")
    return _File(hashlib.sha256(text).hexdigest(), named=of_script(path.name, text))


def _processor(head: bytes) -> str:
    """Returns the bytes of an ELF or Mach-O header that say where the binary runs; nothing for another file."""
    if head.startswith(b"\x7fELF"):
        return (head[4:6] + head[18:20]).hex()
    return head[:8].hex() if head.startswith((b"\xcf\xfa\xed\xfe", b"\xca\xfe\xba\xbe")) else ""


def _answer(request: str, output: threading.Lock) -> None:
    parts = {}
    try:
        name, folder, named, env_file = json.loads(request)
        parts = fingerprints(name, folder, References(*named), env_file)
    finally:
        with output:
            sys.stdout.write(json.dumps([request, parts]) + "\n")
            sys.stdout.flush()


def main() -> None:
    """Answers requests until the input ends."""
    output = threading.Lock()
    for line in sys.stdin:
        threading.Thread(target=_answer, args=(line.strip(), output), daemon=True).start()
    os._exit(0)  # a thread may hang, or hold the lock of stdout
