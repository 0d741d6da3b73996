"""Every link from one page to a file of this repository leads to a file that is there; so does every module named."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from support import tree

ROOT = Path(__file__).parents[2]
PAGES = sorted(
    [
        *ROOT.glob("*.md"),
        *ROOT.glob("docs/**/*.md"),
        *ROOT.glob("examples/**/*.md"),
        ROOT / "bench/README.md",
    ]
)
PAGES = [page for page in PAGES if "node_modules" not in page.parts]
LINK = re.compile(r"\]\((?!\w+:)([^)#\s]+)[^)]*\)")


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links(page: Path) -> None:
    missing = [link for link in LINK.findall(page.read_text(encoding="utf-8")) if not (page.parent / link).exists()]
    assert missing == []


ANCHOR = re.compile(r"\]\((?!\w+:)([^)#\s]*)#([^)]+)\)")


def anchors(page: Path) -> set[str]:
    """Its headings, as GitHub spells them in addresses."""
    headings = re.findall(r"^#+ (.+)$", page.read_text(encoding="utf-8"), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_anchors(page: Path) -> None:
    links = ANCHOR.findall(page.read_text(encoding="utf-8"))
    assert [f"{file}#{name}" for file, name in links if name not in anchors(page.parent / (file or page))] == []


def test_the_index_leads_to_every_page() -> None:
    docs = ROOT / "docs"
    linked = set(LINK.findall((docs / "README.md").read_text(encoding="utf-8")))
    assert {page.relative_to(docs).as_posix() for page in docs.glob("**/*.md")} - linked == {"README.md"}


def test_the_readme_has_few_links_and_leads_to_the_index() -> None:
    links = re.findall(r"\]\((.+?)\)", (ROOT / "README.md").read_text(encoding="utf-8"))
    assert "docs/README.md" in links
    assert len(links) < 70


NAMED_PAGE = re.compile(r'(?<![\w/])(?<!checkout / ")(docs/[\w/-]+\.md)(?:#([\w-]+))?')


def test_pages_that_messages_and_comments_name_are_there() -> None:
    """Programs and checkouts of released commits have the paths of their time."""
    named = {
        (name, page, anchor)
        for name in tree.files()
        if not name.startswith("tests/released/")
        for page, anchor in NAMED_PAGE.findall((ROOT / name).read_text(encoding="utf-8", errors="replace"))
    }
    assert any(name.startswith("zbroker/") for name, _, _ in named)
    assert sorted((name, page) for name, page, _ in named if not (ROOT / page).exists()) == []
    assert sorted(each for each in named if each[2] and each[2] not in anchors(ROOT / each[1])) == []


TOUR = ROOT / "docs/internals/architecture.md"
MODULE = re.compile(r"`([\w./-]+\.(?:py|yaml|js))`")


@pytest.mark.parametrize("page", ["CONTRIBUTING.md", "docs/internals/architecture.md", "bench/README.md"])
def test_modules_that_a_page_names_are_there(page: str) -> None:
    there = [f"/{path.relative_to(ROOT)}" for path in sources()]
    named = MODULE.findall((ROOT / page).read_text(encoding="utf-8"))
    assert [name for name in named if not any(path.endswith(f"/{name}") for path in there)] == []


def test_the_tours_tree_has_exactly_the_folders_and_the_top_modules_of_the_package() -> None:
    package = ROOT / "zbroker"
    files = [path for path in package.rglob("*.*") if path.suffix in (".py", ".js", ".json")]
    there = {path.parent for path in files} | set(package.glob("[!_]*.py")) | {ROOT / "bench"}
    tree = TOUR.read_text(encoding="utf-8").partition("## The folders")[2].split("```")[1]
    assert paths_in(tree) == there


def paths_in(tree: str) -> set[Path]:
    """Returns the paths with which the lines of an indented tree begin."""
    paths = set()
    parents = [ROOT]
    for indent, names in re.findall(r"(?m)^( *)((?:\w+(?:/|\.py) *)+)", tree):
        del parents[len(indent) // 2 + 1 :]
        named = [parents[-1] / name for name in names.split()]
        paths.update(named)
        parents.append(named[-1])
    return paths


def test_the_tour_names_every_folder_of_the_tests() -> None:
    page = TOUR.read_text(encoding="utf-8")
    folders = {path.parent.name for path in sources() if path.parent.parent == ROOT / "tests"}
    assert [name for name in sorted(folders) if f"tests/{name}`" not in page] == []


@pytest.mark.parametrize("package", ["task", "operators"])
def test_a_package_of_streams_names_exactly_its_modules(package: str) -> None:
    folder = ROOT / "zbroker/streams" / package
    named = re.findall(r"`(\w+)`", (folder / "__init__.py").read_text(encoding="utf-8"))
    assert set(named) == {path.stem for path in folder.glob("[!_]*.py")}


def sources() -> list[Path]:
    tops = ("zbroker", "tests", "bench", "configs", "docs", "examples")
    found = [path for top in tops for path in (ROOT / top).rglob("*.*")]
    return [path for path in found if path.suffix in (".py", ".yaml", ".js") and "node_modules" not in path.parts]
