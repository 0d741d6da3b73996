"""Builds the manual's site with Zensical, and fails on any warning: `python docs/site_build.py FOLDER`.

Zensical has no hooks, and reads only one folder of pages. So the pages are written to a temporary folder first.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import click
import site_pages
import site_reference
import yaml
from site_pages import ROOT


def write_project(folder: Path) -> None:
    """Writes all pages, and a configuration that adds the navigation and the source's path to mkdocs.yml."""
    api = site_reference.api_pages()
    commands = site_reference.command_pages()
    shutil.copytree(ROOT / "docs", folder / "docs", ignore=shutil.ignore_patterns("*.py", "*.md", "__pycache__"))
    for name, text in (site_pages.pages() | api | commands).items():
        page = folder / "docs" / name
        page.parent.mkdir(parents=True, exist_ok=True)
        page.write_text(text, encoding="utf-8")

    handler = {"paths": [str(ROOT)], "options": {"extensions": [str(ROOT / "docs/site_griffe.py")]}}
    config = {
        "INHERIT": str(ROOT / "mkdocs.yml"),
        "nav": site_pages.navigation(list(api), list(commands)),
        "plugins": {"mkdocstrings": {"handlers": {"python": handler}}},
    }
    (folder / "mkdocs.yml").write_text(yaml.safe_dump(config), encoding="utf-8")


@click.command()
@click.argument("site", type=click.Path(file_okay=False, path_type=Path))
def build(site: Path) -> None:
    """Build the manual into the folder SITE."""
    with tempfile.TemporaryDirectory() as temporary:
        project = Path(temporary)
        write_project(project)
        built = subprocess.run([sys.executable, "-m", "zensical", "build", "--strict"], cwd=project, check=False)
        if built.returncode != 0:
            sys.exit(built.returncode)
        shutil.copytree(project / "site", site, dirs_exist_ok=True)


if __name__ == "__main__":
    build()
