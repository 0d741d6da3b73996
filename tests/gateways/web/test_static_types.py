"""`web --static` on a system with its own ideas of types and names."""

import asyncio
import mimetypes
import os

import pytest

from zbroker.base.system import WINDOWS
from zbroker.gateways.web.static import OwnersFiles


@pytest.mark.parametrize(
    ("name", "expected"), [("wall.js", "text/javascript"), ("wall.css", "text/css"), ("plan.svg", "image/svg+xml")]
)
def test_the_parts_of_a_page_keep_their_types_whatever_the_system_says(tmp_path, name, expected):
    (tmp_path / name).touch()
    mimetypes.add_type("text/plain", os.path.splitext(name)[1])  # as Python does with an entry of the registry
    response = asyncio.run(OwnersFiles(tmp_path).get_response(name, {"method": "GET", "headers": []}))
    assert response.media_type == expected


@pytest.mark.skipif(WINDOWS, reason="a link imitates the short name, and links need a privilege there")
def test_a_hidden_folder_is_not_served_under_its_short_name(tmp_path):
    (tmp_path / ".git").mkdir()
    (tmp_path / ".git/config").touch()
    (tmp_path / "GIT~1").symlink_to(".git")
    (tmp_path / "vendors~1.js").touch()
    files = OwnersFiles(tmp_path)
    assert files.lookup_path("GIT~1/config") == ("", None)
    assert files.lookup_path("vendors~1.js")[1] is not None
