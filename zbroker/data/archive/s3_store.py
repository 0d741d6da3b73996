"""Implements an archive's `Store` in an S3 bucket.

pyarrow moves the data. Bridges agree on the next file by a write that only the first of them wins (`set_once`). That
needs S3's conditional write, which pyarrow lacks, so botocore does it.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from typing import Any

import botocore.config
import botocore.exceptions
import botocore.session
from pyarrow import fs

from zbroker.data.archive.store import ArchiveError, Store

TIMEOUT_S = 30
_REFUSALS = ("AccessDenied", "InvalidAccessKeyId", "SignatureDoesNotMatch", "NoSuchBucket", "NotImplemented")


class S3Store(Store):
    """Credentials, region and endpoint come from AWS's usual variables and files."""

    def __init__(self, location: str) -> None:
        self.location = location
        self.root = location.removeprefix("s3://").rstrip("/")
        config = botocore.config.Config(
            connect_timeout=TIMEOUT_S,
            read_timeout=TIMEOUT_S,
            retries={"mode": "standard"},
            request_checksum_calculation="when_required",
        )
        try:
            session = botocore.session.get_session()
            self._client = session.create_client("s3", os.environ.get("AWS_REGION"), config=config)
        except (botocore.exceptions.BotoCoreError, ValueError) as error:
            raise ArchiveError(f"the settings for {location} are wrong: {error}") from None
        endpoint = self._client.meta.endpoint_url
        region = self._client.meta.region_name
        self.filesystem = fs.S3FileSystem(
            region="us-east-1" if region == "aws-global" else region,
            endpoint_override=None if endpoint.endswith(".amazonaws.com") else endpoint,
            connect_timeout=TIMEOUT_S,
            request_timeout=TIMEOUT_S,
            background_writes=False,  # or a file would pile up in memory before a slow link
            allow_delayed_open=True,
            tls_ca_file_path=session.get_config_variable("ca_bundle"),
        )

    def names(self, folder: str) -> list[str]:
        selector = fs.FileSelector(self.full_path(folder), allow_not_found=True)
        return [info.base_name for info in self.filesystem.get_file_info(selector)]

    def make_folder(self, folder: str) -> None:
        """Does nothing, since a bucket has no folders."""

    def writing(self, path: str) -> contextlib.AbstractContextManager[Any]:
        stream: contextlib.AbstractContextManager[Any] = self.filesystem.open_output_stream(self.full_path(path))
        return stream

    def move(self, source: str, target: str) -> None:
        self.filesystem.copy_file(self.full_path(source), self.full_path(target))
        self.delete(source)

    def delete(self, path: str) -> None:
        with _as_os_errors():  # pyarrow would leave an empty object for the folder
            self._client.delete_object(**self._place(path))

    def set_once(self, path: str, content: bytes) -> bytes:
        with contextlib.suppress(FileExistsError), _as_os_errors():
            self._client.put_object(**self._place(path), Body=content, IfNoneMatch="*")
        stored = self.get(path)
        if stored is None:
            raise OSError(f"{path} was written and cannot be read")
        return stored

    def get(self, path: str) -> bytes | None:
        with contextlib.suppress(FileNotFoundError), _as_os_errors():
            return bytes(self._client.get_object(**self._place(path))["Body"].read())
        return None

    def _place(self, path: str) -> dict[str, str]:
        bucket, _, key = self.full_path(path).partition("/")
        return {"Bucket": bucket, "Key": key}


@contextlib.contextmanager
def _as_os_errors() -> Iterator[None]:
    try:
        yield
    except botocore.exceptions.ClientError as error:
        code = error.response.get("Error", {}).get("Code")
        if code == "PreconditionFailed":
            raise FileExistsError(str(error)) from None
        if code == "NoSuchKey":
            raise FileNotFoundError(str(error)) from None
        if code in _REFUSALS:
            raise PermissionError(str(error)) from None
        raise OSError(str(error)) from None
    except botocore.exceptions.NoCredentialsError:
        raise PermissionError("there are no credentials; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY") from None
    except botocore.exceptions.BotoCoreError as error:
        raise OSError(str(error)) from None
