"""Checks how the user names an archive. Loads no library, so that a command line can be checked without the extras."""

from __future__ import annotations

import re

from zbroker.base.local_paths import remote_path_problem

_S3 = re.compile(r"s3://[\w.-]+(/[^/?@]+)*/?")


def is_s3(location: str) -> bool:
    """Returns whether a location is in a bucket."""
    return location.startswith("s3://")


def check_location(location: str) -> str:
    """Returns a folder or an S3 URL unchanged. Raises `ValueError` for anything else."""
    if is_s3(location):
        if not _S3.fullmatch(location):  # the URL is not quoted, since it may have a secret
            raise ValueError(
                "expected s3://BUCKET/FOLDER; give credentials and the server in AWS_ACCESS_KEY_ID, "
                "AWS_SECRET_ACCESS_KEY and AWS_ENDPOINT_URL"
            )
    elif not location or "\0" in location:
        raise ValueError(f"found {location!r}, expected a folder or s3://BUCKET/FOLDER")
    elif problem := remote_path_problem(location):
        raise ValueError(problem.replace("on this machine", "on this machine, or s3://BUCKET/FOLDER"))
    return location
