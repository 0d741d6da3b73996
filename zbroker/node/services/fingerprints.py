"""Fingerprints of a service's program and `env_file`.

A node runs this file as a script, for the reason that `path_probe` gives. So it imports only the standard library. Each
line of input has the arguments of `fingerprints` as JSON. Each line of output has such a line and its result.
"""

from __future__ import annotations

import ast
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

FILES_MAX = 500
"""How many files of one program are compared."""
TEXT_BYTES_MAX = 1 << 20
"""A larger file is hashed as it is, and its imports are not followed."""
SECRET_BYTES = 2
SECRET_ROUNDS = 100_000
MISSING = "missing"


class _File(NamedTuple):
    """What a file contains. Only a native binary has a `processor`."""

    digest: str
    processor: str = ""
    imports: tuple[str, ...] = ()


def fingerprints(name: str, folder: str, files: Sequence[str], modules: Sequence[str], env_file: str) -> dict[str, str]:
    """Returns a fingerprint for each part of a service. A part that cannot be read now is left out.

    Binaries for different processors are different parts, so that they are never compared.
    """
    parts = {}
    with contextlib.suppress(OSError, ValueError):
        digests: dict[str, list[str]] = {"program": []}
        for file in _program(Path(folder), files, modules):
            digests.setdefault("program", []).append("binary" if file.processor else file.digest)
            if file.processor:
                digests.setdefault(f"program {file.processor}", []).append(file.digest)
        parts = {part: hashlib.sha256(" ".join(found).encode()).hexdigest()[:8] for part, found in digests.items()}
    with contextlib.suppress(OSError, ValueError):
        if env_file:
            parts["env_file"] = _variables(name, Path(env_file))
    return parts


def _variables(name: str, file: Path) -> str:
    if not file.is_file():
        return MISSING
    lines = [line.strip() for line in file.read_bytes().splitlines()]
    settings = [line for line in lines if line and not line.startswith(b"#")]
    settings.sort(key=lambda line: line.partition(b"=")[0])
    return _blind(name, b"\n".join(settings))


@functools.lru_cache(maxsize=1024)
def _blind(salt: str, secret: bytes) -> str:
    """Returns a hash that is slow to try, and so short that many passwords fit. Nodes without keys do not encrypt."""
    return hashlib.pbkdf2_hmac("sha256", secret, salt.encode(), SECRET_ROUNDS, SECRET_BYTES).hex()


def _program(folder: Path, files: Sequence[str], modules: Sequence[str]) -> Iterator[_File]:
    """Yields the given files and modules, and the modules beside them that they import."""
    waiting = [(folder / file, (folder / file).parent) for file in files]
    for module in modules:
        waiting += [(path, folder) for path in _module_files(folder, f"{module}.__main__")]
    seen: set[Path] = set()
    while waiting and len(seen) < FILES_MAX:
        path, root = waiting.pop(0)
        if path in seen:
            continue
        seen.add(path)
        file = _look_at(path)
        yield file
        for module in file.imports:
            name = module.lstrip(".")
            bases = [root, *path.parents]
            level = min(len(module) - len(name), len(bases) - 1)
            waiting += [(found, root) for found in _module_files(bases[level], name)]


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
    is_python = path.suffix == ".py" or b"python" in text.partition(b"\n")[0]
    return _File(hashlib.sha256(text).hexdigest(), imports=tuple(_imports(text)) if is_python else ())


def _processor(head: bytes) -> str:
    """Returns the bytes of an ELF or Mach-O header that say where the binary runs; nothing for another file."""
    if head.startswith(b"\x7fELF"):
        return (head[4:6] + head[18:20]).hex()
    return head[:8].hex() if head.startswith((b"\xcf\xfa\xed\xfe", b"\xca\xfe\xba\xbe")) else ""


def _imports(source: bytes) -> Iterator[str]:
    with contextlib.suppress(SyntaxError, ValueError, RecursionError):
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Import):
                yield from (alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom):
                package = "." * node.level + (f"{node.module}." if node.module else "")
                yield from (package + alias.name for alias in node.names)


def _answer(request: str, output: threading.Lock) -> None:
    parts = {}
    try:
        parts = fingerprints(*json.loads(request))
    finally:
        with output:
            sys.stdout.write(json.dumps([request, parts]) + "\n")
            sys.stdout.flush()


def _main() -> None:
    output = threading.Lock()
    for line in sys.stdin:
        threading.Thread(target=_answer, args=(line.strip(), output), daemon=True).start()
    os._exit(0)  # a thread may hang, or hold the lock of stdout


if __name__ == "__main__":
    _main()
