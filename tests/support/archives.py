"""An archive of one topic, read without zbroker; and an S3 server on loopback."""

from __future__ import annotations

import contextlib
import json
import re
import socket
import subprocess

import pyarrow.parquet as pq

import zbroker
from support.bridges import fill
from support.patience import PATIENCE
from support.tools import need
from zbroker.testing.nodes import free_ports, wait_for


def data_files(folder):
    return sorted(path for path in folder.glob("*.parquet") if not path.name.startswith("0_columns"))


def archived(folder, column="n"):
    """Returns a column of a topic's files, in the order of partitions and files."""
    files = sorted(data_files(folder), key=lambda path: path.name.split("_")[1:3])
    return [value for path in files for value in pq.read_table(path, columns=[column])[column].to_pylist()]


def change_a_bit(path, name):
    metadata = pq.read_metadata(path)
    column = metadata.row_group(0).column(metadata.schema.names.index(name))
    data = bytearray(path.read_bytes())
    data[(column.dictionary_page_offset or column.data_page_offset) + column.total_compressed_size - 5] ^= 4
    path.write_bytes(data)


class Archive:
    def __init__(self, servers, run, topic, root, group=None):
        self._group = group
        self.servers = servers
        self.topic = topic
        self.root = root
        self.folder = root / topic
        self._run = run

    @property
    def arguments(self):
        group = self._group or self.topic
        return (f"topic:{self.topic}", f"parquet:{self.root}", "--group", group, "--servers", self.servers)

    def send(self, *values, **options):
        encoded = [json.dumps(value).encode() if isinstance(value, dict) else value for value in values]
        fill(self.servers, self.topic, encoded, **options)

    def record(self, first, end, **options):
        self.send(*({"n": number} for number in range(first, end)), **options)

    def catch_up(self, *options, status=0):
        """Archives all records, and returns the warnings and errors."""
        found, said = self._run(*self.arguments, "--until-end", *options)
        assert found == status, said
        return "\n".join(line for line in said.splitlines() if "warning" in line or "error" in line)

    def query(self, sql, parameters=None, **options):
        """Returns the rows of a query in which T is the topic."""
        options = {"servers": self.servers, "archive": self.root, "timeout": PATIENCE} | options
        return zbroker.query(re.sub(r"\bT\b", f'"{self.topic}"', sql), parameters, **options).fetchall()

    def numbers(self, **options):
        return [n for (n,) in self.query("select n from T order by _generation, _partition, _offset", **options)]


class Seaweed:
    """SeaweedFS with the bucket `plant`. `variables` keep AWS's libraries from asking any other address."""

    def __init__(self, folder):
        self._program = need("weed")
        self._folder = folder
        self._port = free_ports(8)
        self.variables = {
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_ACCESS_KEY_ID": "ada",
            "AWS_SECRET_ACCESS_KEY": "s3cret",
            "AWS_REGION": "us-east-1",
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{self._port + 6}",
            "AWS_CONFIG_FILE": str(folder / "none"),
            "AWS_SHARED_CREDENTIALS_FILE": str(folder / "none"),
            "NO_PROXY": "127.0.0.1",
            "no_proxy": "127.0.0.1",
        }
        user = {"name": "ada", "credentials": [{"accessKey": "ada", "secretKey": "s3cret"}], "actions": ["Admin"]}
        (folder / "users.json").write_text(json.dumps({"identities": [user]}))

    def start(self):
        ports = [
            f"-{service}.port{kind}={self._port + 2 * number + step}"
            for number, service in enumerate(("master", "volume", "filer", "s3"))
            for step, kind in enumerate(("", ".grpc"))
        ]
        options = ["-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false", "-s3.port.iceberg=0", *ports]
        options += ["-dir=.", "-s3", "-s3.config=users.json", "-master.volumeSizeLimitMB=256", "-volume.max=100"]
        with (self._folder / "log").open("ab") as log:
            self._process = subprocess.Popen(
                [self._program, "server", *options], cwd=self._folder, stdout=log, stderr=log
            )
        wait_for(self._takes_objects, PATIENCE, f"SeaweedFS to answer; see {self._folder}/log")
        return self

    def _takes_objects(self):
        import botocore.exceptions
        import botocore.session

        assert self._process.poll() is None, (self._folder / "log").read_text()[-3000:]
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", self._port + 6)):
                return False
        client = botocore.session.get_session().create_client(
            "s3", "us-east-1", endpoint_url=self.variables["AWS_ENDPOINT_URL"]
        )
        with contextlib.closing(client), contextlib.suppress(botocore.exceptions.ClientError):
            if not client.list_buckets()["Buckets"]:
                client.create_bucket(Bucket="plant")
            return client.put_object(Bucket="plant", Key="ready", Body=b"yes")

    def kill(self):
        self._process.kill()
        self._process.wait()
