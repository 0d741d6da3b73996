"""Makes the site's pages of the repository's pages, which are written to be read in the repository.

It adds the README, takes the navigation from the table in docs/README.md, and gives each file or folder that a page
links to outside docs/ a page of its own. It changes no file.
"""

from __future__ import annotations

import posixpath
import re
from pathlib import Path

ROOT = Path(__file__).parents[1]
INDEX = ROOT / "docs/README.md"
CODE_OR_LINK = re.compile(
    r"```.*?```|`[^`\n]*`|(?:(?<=\]\()|(?<=src=\")|(?<=srcset=\"))(?!\w+:)([^)#\s\"]+)", re.DOTALL
)
"""Matches code so as to skip it. The group is the path of a relative link or a picture."""


def site_path(path: Path) -> str:
    """Returns where a file or folder of the repository is in the site."""
    if path == ROOT / "README.md":
        return "index.md"
    if path == INDEX:
        return "contents.md"  # Zensical would take a README for a second index.md
    if path.is_relative_to(ROOT / "docs") and path.suffix != ".py":
        return path.relative_to(ROOT / "docs").as_posix()
    name = path.relative_to(ROOT).as_posix().removesuffix(".md")
    return f"repository/{name}.md".replace("/.", "/")  # Zensical leaves out hidden folders and files


def markdown_of(path: Path) -> str:
    """Returns a page as it is, a folder as a list of links, and any other file as a code block."""
    if path.suffix == ".md":
        return path.read_text(encoding="utf-8")
    heading = f"---\nsearch: {{exclude: true}}\n---\n# `{path.relative_to(ROOT).as_posix()}`\n\n"
    if path.is_dir():
        names = sorted(child.name for child in path.iterdir() if is_example(child))
        return heading + "".join(f"- [`{name}`]({path.name}/{name})\n" for name in names)
    return f"{heading}````{path.suffix.removeprefix('.')}\n{path.read_text(encoding='utf-8')}\n````\n"


def is_example(path: Path) -> bool:
    """Returns whether a folder's page lists a file. Keys, passwords and data from running an example stay out."""
    suffixes = (".md", ".py", ".ipynb", ".sh", ".js", ".html", ".yaml", ".yml", ".json")
    return path.suffix in suffixes and path.name != "package-lock.json"


def with_site_links(path: Path, linked: list[Path]) -> str:
    """Returns a file's page with its links pointing into the site, and appends their targets to `linked`."""

    def relink(match: re.Match[str]) -> str:
        if match[1] is None:
            return match[0]
        target = (path.parent / match[1]).resolve()
        if not target.exists():
            return match[0]  # Zensical reports it
        linked.append(target)
        return posixpath.relpath(site_path(target), posixpath.dirname(site_path(path)) or ".")

    return CODE_OR_LINK.sub(relink, markdown_of(path))


def navigation(api: list[str], commands: list[str]) -> list[object]:
    """Returns a section for each row of the manual's index, and two for the reference."""
    table = INDEX.read_text(encoding="utf-8")
    sections: list[object] = [{"Overview": "index.md"}, {"Contents": site_path(INDEX)}]
    for title, cell in re.findall(r"(?m)^\| (.+?) \| (\[.+) \|$", table):
        links = re.findall(r"\[(.+?)\]\((.+?)\)", cell)
        pages = [{capitalized(text): site_path((INDEX.parent / target).resolve())} for text, target in links]
        sections.append({capitalized(title): pages})
    return [*sections, {"Python API": api}, {"Commands": commands}]


def capitalized(text: str) -> str:
    return text[0].upper() + text[1:]


def pages() -> dict[str, str]:
    """Returns the Markdown of the guides and of all that they link to, by the paths in the site."""
    waiting = [ROOT / "README.md", *sorted(ROOT.glob("docs/**/*.md"))]
    found: dict[str, str] = {}
    while waiting:
        path = waiting.pop()
        name = site_path(path)
        if name.endswith(".md") and name not in found:
            found[name] = with_site_links(path, waiting)
    return found
