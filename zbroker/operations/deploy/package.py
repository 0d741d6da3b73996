"""Finds or builds the wheel of zbroker that a deployment installs, and names the virtual environment for it.

Each machine runs pip itself, since its processor and its Python may differ from this computer's. With a folder of
wheels, it needs no internet. An environment's path is a hash of zbroker's code, the extras, the requirements and those
wheels. So a change gets a new environment beside the running one, which stays for a rollback. A node that merely needs
fewer extras, or gets no folder of wheels any more, keeps its environment.
"""

from __future__ import annotations

import base64
import hashlib
import io
import re
import tomllib
import zipfile
from collections.abc import Collection, Mapping
from importlib import metadata
from pathlib import Path

import msgspec

from zbroker.operations.deploy.folder import is_ignored, walk
from zbroker.operations.deploy.model import Contents, DeployError, Environment, Files, digest_of
from zbroker.operations.deploy.requirements import REQUIREMENTS, requirement_files

ENVIRONMENTS = "/opt/zbroker/envs"
_WHEELS = ".wheels"


class Package(msgspec.Struct, frozen=True):
    """A wheel of zbroker, perhaps with the wheels of its dependencies."""

    wheel: str
    wheels: Files
    version: str
    code: str
    is_offline: bool

    def environment(
        self, extras: Collection[str], files: Files, contents: Contents, current: Environment | None
    ) -> Environment:
        """Returns the environment for a node's files. That is the current environment, if it has all that is needed."""
        requirements = digest_of({path: files[path].digest for path in requirement_files(files, contents)})
        dependencies = {name: file for name, file in self.wheels.items() if name != self.wheel}
        wheels = digest_of(dependencies) if self.is_offline else ""
        if (
            current
            and (current.code, current.requirements) == (self.code, requirements)
            and set(extras) <= set(current.extras)
            and wheels in ("", current.wheels)
        ):
            return current
        recipe = (self.code, tuple(sorted(extras)), requirements, wheels)
        return Environment(f"{ENVIRONMENTS}/{digest_of(recipe)[:12]}", self.version, *recipe)

    def pip_arguments(self, environment: Environment, files: Files) -> list[str]:
        """Returns the arguments of `pip install`, in a folder with `wheels` and the node's files."""
        extras = f"[{','.join(environment.extras)}]" if environment.extras else ""
        arguments = [f"./{self.wheel}{extras}"]
        if self.is_offline:
            arguments += ["--no-index", "--find-links", _WHEELS]
        if REQUIREMENTS in files:
            arguments += ["--requirement", REQUIREMENTS]
        return arguments


def code_digest(hashes: Mapping[str, str]) -> str:
    """Returns a hash of zbroker's files that is the same for a clone, its wheel and its installation."""
    own = {path: digest for path, digest in hashes.items() if path.startswith("zbroker/")}
    return digest_of({path: digest for path, digest in own.items() if not any(map(is_ignored, path.split("/")))})


def read_package(source: Path | None, contents: Contents) -> Package:
    """Returns the package in a clone, a wheel or a folder of wheels. None stands for the running code."""
    is_offline = False
    if source is None or (source / "zbroker/version.py").is_file():
        wheels = _build(source or Path(__file__).parents[3])
    elif source.is_dir():
        wheels = {file.name: file.read_bytes() for file in source.glob("*.whl")}
        is_offline = True
    else:
        wheels = {source.name: source.read_bytes()}
    own = [name for name in wheels if re.fullmatch(r"zbroker-.+\.whl", name)]
    if len(own) != 1:
        raise DeployError(
            f"found {len(own)} wheels of zbroker in {source}; expected a clone, a wheel, or a folder of wheels with "
            "exactly one zbroker-*.whl"
        )
    try:
        with zipfile.ZipFile(io.BytesIO(wheels[own[0]])) as archive:
            hashes = {name: hashlib.sha256(archive.read(name)).hexdigest() for name in archive.namelist()}
    except zipfile.BadZipFile:
        raise DeployError(f"{own[0]} is damaged; build or copy it again") from None
    return Package(
        wheel=f"{_WHEELS}/{own[0]}",
        wheels={f"{_WHEELS}/{name}": contents.add(content) for name, content in wheels.items()},
        version=own[0].split("-")[1],
        code=code_digest(hashes),
        is_offline=is_offline,
    )


def _build(root: Path) -> dict[str, bytes]:
    """Packs the code in a clone or in site-packages as a wheel, and returns the wheel by its file name.

    pip cannot do this: an installed package has no build files, and a build downloads setuptools.
    """
    files = {file.relative_to(root).as_posix(): file.read_bytes() for file in walk(root / "zbroker")}
    version = re.findall(r'__version__ = "(.+)"', files["zbroker/version.py"].decode())[0]
    info = f"zbroker-{version}.dist-info"
    headers = ["Metadata-Version: 2.1", "Name: zbroker", f"Version: {version}", *_dependency_headers(root), ""]
    files[f"{info}/METADATA"] = "\n".join(headers).encode()
    files[f"{info}/WHEEL"] = b"Wheel-Version: 1.0\nGenerator: zbroker\nRoot-Is-Purelib: true\nTag: py3-none-any\n"
    files[f"{info}/entry_points.txt"] = b"[console_scripts]\nzbroker = zbroker.cli:main\n"
    record = f"{info}/RECORD,,\n"
    for path, content in files.items():
        digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).decode().rstrip("=")
        record += f"{path},sha256={digest},{len(content)}\n"
    files[f"{info}/RECORD"] = record.encode()
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        for path, content in files.items():
            archive.writestr(zipfile.ZipInfo(path), content)
    return {f"zbroker-{version}-py3-none-any.whl": buffer.getvalue()}


def _dependency_headers(root: Path) -> list[str]:
    file = root / "pyproject.toml"
    project = tomllib.loads(file.read_text("utf-8")).get("project", {}) if file.exists() else {}
    if project.get("name") != "zbroker":
        installed = metadata.metadata("zbroker")
        names = ("Requires-Python", "Requires-Dist", "Provides-Extra")
        return [f"{name}: {value}" for name in names for value in installed.get_all(name, [])]
    headers = [f"Requires-Python: {project['requires-python']}"]
    headers += [f"Requires-Dist: {requirement}" for requirement in project["dependencies"]]
    for extra, requirements in project["optional-dependencies"].items():
        headers.append(f"Provides-Extra: {extra}")
        for requirement in requirements:
            name, _, marker = requirement.partition(";")
            condition = f"({marker}) and " if marker else ""
            headers.append(f'Requires-Dist: {name}; {condition}extra == "{extra}"')
    return headers
