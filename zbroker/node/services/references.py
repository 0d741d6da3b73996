"""Finds out which programs and modules a service's entry or a script refers to, from their text alone. Pure.

Nodes need this to notice that a service's program was edited. `config check` and deployments ask here too, so that all
agree on the files of a service. For example, the entry `command: [python3, oven.py]` refers to the file oven.py, and a
line `import limits` in that file refers to the module `limits`. Nothing is run, so a name that a program computes is
missed.

This module imports only the standard library, since the child process of `fingerprints` has no other packages.
"""

from __future__ import annotations

import ast
import itertools
import os
import re
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from zbroker.node.config.services import ServiceConfig

SCRIPTS = (
    ".py", ".pyz", ".sh", ".bash", ".awk", ".js", ".mjs", ".cjs", ".ts", ".rb", ".pl", ".php", ".lua", ".R", ".jl",
    ".jar",
)  # fmt: skip
PYTHON = re.compile(r"(.*/)?python[\d.]*")
SHELL = re.compile(r"(.*/)?(ba|da|a|k|z)?sh")

_INSTALLED = re.compile(r"(/usr)?/s?bin/.*|/usr/lib.*|.*/(python[\d.]*|node|java|ruby|perl)")
"""The system's programs and interpreters, which each machine updates in its own time."""
_FLAG = re.compile(r"-[BEIPelux]+")
"""Options of Python and shells that take no value."""
_CODE_OPTION = re.compile(r"-[BEIPelux]*c")
_RUN_MODULE = re.compile(r"(?:\s-m|\bapp run) +(\w[\w.-]*)")
_IMPORT = re.compile(r"(?:\bfrom +([\w.]+) +)?\bimport +\(?\s*([\w.*]+(?:, *[\w.]+)*)")
_COMMENT_OR_OUTPUT = re.compile(r"(?m)^[ \t]*#.*|>[ \t]*[^\s;&|]+")


class References(NamedTuple):
    """What an entry or a script refers to.

    Attributes:
        files: paths that are programs.
        modules: Python modules. A relative import begins with dots.
        words: words of a shell, which are programs only if such files exist.
        folders: further folders in which modules and words are looked up.
    """

    files: Sequence[str] = ()
    modules: Sequence[str] = ()
    words: Sequence[str] = ()
    folders: Sequence[str] = ()


def of_service(service: ServiceConfig) -> References:
    """Returns what a service's entry names as its program."""
    files, modules = [], []
    command = own_command(service)
    if service.is_zbroker:
        words = list(itertools.takewhile("--".__ne__, service.words))
        files += [word.removeprefix("--config=") for word in words if word.startswith("--config=")]
        files += [word for option, word in itertools.pairwise(words) if option == "--config"]
        if service.needs.is_app:
            targets = [word.partition(":")[0] for word in words[2:]]
            files += [target for target in targets if target.endswith(".py")]
            modules += [target for target in targets if target not in files]
    code = inline_code(command)
    inline = of_shell(code)
    files += [word for word in command[:1] if os.sep in word and not _INSTALLED.fullmatch(word)]
    files += [word for word in (*command[1:], *inline.words) if word.endswith(SCRIPTS) and word != code]
    files += filter(None, [script_of(command)])
    modules += _RUN_MODULE.findall(" ".join(command))
    modules = [f"{module}.__main__" for module in modules if re.fullmatch(r"\w[\w.-]*", module)]
    path = dict(service.env).get("PYTHONPATH", "").split(os.pathsep)
    folders = [folder for folder in path if folder and not os.path.isabs(folder)]  # others have installed packages
    return References(files, [*modules, *inline.modules], inline.words, [*folders, *inline.folders])


def own_command(service: ServiceConfig) -> list[str]:
    """Returns the command of the user's own program. In a `zbroker` line, it follows `--`."""
    if service.is_zbroker:
        return list(itertools.dropwhile("--".__ne__, service.words))[1:]
    return list(service.words)


def inline_code(command: Sequence[str]) -> str:
    """Returns the code after each `-c` of a command."""
    return "\n".join(code for option, code in itertools.pairwise(command) if _CODE_OPTION.fullmatch(option))


def script_of(command: Sequence[str]) -> str:
    """Returns the path that a command gives Python or a shell to run, or an empty text if that is not certain."""
    if not command or not (PYTHON.fullmatch(command[0]) or SHELL.fullmatch(command[0])):
        return ""
    word = next(itertools.dropwhile(_FLAG.fullmatch, command[1:]), "")
    return "" if word.startswith(("-", "+")) or _INSTALLED.fullmatch(word) else word


def of_script(path: str, content: bytes) -> References | None:
    """Returns what a Python or shell script refers to, or None for another file."""
    suffix = os.path.splitext(path)[1]
    interpreter = content.partition(b"\n")[0] if content.startswith(b"#!") else b""
    if suffix in (".sh", ".bash") or re.search(rb"sh\b(?!.*python)", interpreter):
        return of_shell(content.decode(errors="replace"))
    if suffix != ".py" and b"python" not in interpreter and (suffix or interpreter):
        return None
    try:
        tree = ast.parse(content)
    except (SyntaxError, ValueError, RecursionError, MemoryError):  # a newer Python, or a shell script without #!
        return of_shell(content.decode(errors="replace"))
    return References(modules=list(_imports(tree)), folders=list(_added_folders(tree)))


def of_shell(text: str) -> References:
    """Returns what a shell's code refers to, also in the Python code that it embeds."""
    code = _COMMENT_OR_OUTPUT.sub("", text)
    modules = [f"{module}.__main__" for module in _RUN_MODULE.findall(code)]
    for package, names in _IMPORT.findall(code):
        prefix = f"{package}." if package.strip(".") else package
        modules += [prefix + name.strip() for name in names.split(",")]
    words = [word for word in dict.fromkeys(re.findall(r"[\w./+@-]+", code)) if "." in word]
    folders = re.findall(r"""(?:\bcd +|\bPYTHONPATH=)["']?([\w.][\w./-]*)""", code)
    return References(modules=modules, words=words, folders=folders)


def _imports(tree: ast.AST) -> Iterator[str]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            package = "." * node.level + (f"{node.module}." if node.module else "")
            yield from (package + alias.name for alias in node.names)
        elif isinstance(node, ast.Call):
            function = getattr(node.func, "attr", None) or getattr(node.func, "id", None)
            if function in ("import_module", "__import__", "run_module"):
                yield from _strings(node)[:1]
            elif function in ("system", "run", "call", "check_call", "check_output", "Popen"):
                yield from (f"{module}.__main__" for module in _RUN_MODULE.findall(" ".join(["", *_strings(node)])))


def _added_folders(tree: ast.AST) -> Iterator[str]:
    """Yields the relative paths in calls such as `sys.path.append("lib")`."""
    for node in ast.walk(tree):
        match node:
            case ast.Call(func=ast.Attribute(value=ast.Attribute(value=ast.Name(id="sys"), attr="path"))):
                yield from itertools.filterfalse(os.path.isabs, _strings(node))


def _strings(tree: ast.AST) -> list[str]:
    return [node.value for node in ast.walk(tree) if isinstance(node, ast.Constant) and isinstance(node.value, str)]
