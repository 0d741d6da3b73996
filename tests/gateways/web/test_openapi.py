"""schemathesis finds no difference between the server and its description. Run it with `tox -e web`."""

import importlib.util
import subprocess
import sys

import pytest
from support.tools import missing

pytestmark = [pytest.mark.soak, pytest.mark.keyless("test_rights.py has the logins"), pytest.mark.timeout(1200)]

CONFIG = """
# Too many records are too large. An Idempotency-Key that comes again with another body is refused first.
checks.negative_data_rejection.expected-statuses = ["400", "404", "405", "413", "422"]
# No request creates a topic or a partition, as this check assumes of a POST.
checks.ensure_resource_availability.enabled = false

# No schema can say whether a filter is valid, or whether a topic's records fit into one CSV.
[[operations]]
include-operation-id = ["readPage", "followTopics"]
checks.positive_data_acceptance.expected-statuses = ["2xx", "400", "404", "413"]

# A generated Idempotency-Key can come again with another body.
[[operations]]
include-operation-id = ["writeValue", "writeRecords"]
checks.positive_data_acceptance.expected-statuses = ["2xx", "404", "422"]

[[operations]]
include-operation-id = ["putKey", "deleteKey"]
checks.positive_data_acceptance.expected-statuses = ["2xx", "404", "412", "422"]

[[operations]]
include-operation-id = ["writeValue", "writeRecords", "readPage"]
parameters = { "path.topic" = "fuzzed" }

[[operations]]
include-operation-id = ["getKey", "putKey", "deleteKey"]
parameters = { "path.topic" = "fuzzed.table" }

# Without an end, a stream is never complete.
[[operations]]
include-operation-id = "followTopics"
parameters = { "query.topic" = "fuzzed", "query.until" = "latest" }
"""


def test_schemathesis_finds_nothing(web, admin, tmp_path):
    if importlib.util.find_spec("schemathesis") is None:
        missing("it needs schemathesis")
    admin.create_topic("fuzzed", 2)
    admin.create_topic("fuzzed.table", 1, cleanup="compact")
    (tmp_path / "schemathesis.toml").write_text(CONFIG)
    options = ["--max-examples", "30", "--seed", "1", "--no-color", "--request-timeout", "60"]
    command = [sys.executable, "-m", "schemathesis.cli", "run", f"{web.url}/openapi.json", *options]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    print(done.stdout, done.stderr)
    assert done.returncode == 0
    assert sum(admin.offsets("fuzzed").values()) > 0
    assert sum(admin.offsets("fuzzed.table").values()) > 0
