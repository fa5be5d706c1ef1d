"""Custom headers are passed to external programs in a private file, because arguments are public."""

import json

import pytest

from runlane.scanning.tools.adapters import nuclei
from runlane.scanning.tools.adapters.adapter import ToolJob
from runlane.scanning.tools.adapters.options import BadOption, ToolOptions, read_options, schema_errors
from tests.support.scanner.program_jobs import first_command

JOB = ToolJob("job", "127.0.0.1", "127.0.0.1", 80, "http://127.0.0.1:80/")
HEADERS = {"Authorization": "Bearer q7Zw", "X-Scan": 'a "b"'}


@pytest.mark.parametrize("tool", ["httpx", "nuclei"])
def test_headers_are_passed_in_a_private_file(tool: str) -> None:
    command = first_command(tool, JOB, ToolOptions(values={"headers": HEADERS}))
    plain = first_command(tool, JOB, ToolOptions())

    (path,) = command.files.keys() - plain.files.keys()
    assert command.argv[command.argv.index("-config") + 1] == f"/private/{path}"
    assert json.loads(command.files[path]) == {"header": ["Authorization: Bearer q7Zw", 'X-Scan: a "b"']}
    assert "q7Zw" not in " ".join(command.argv) + repr(command)
    assert "-config" not in plain.argv


def test_header_validation_accepts_secret_references() -> None:
    referring = {"headers": {"Authorization": {"secret_ref": "shop"}}}

    assert schema_errors(nuclei.ADAPTER.schema, referring) == {}
    assert "headers" in schema_errors(nuclei.ADAPTER.schema, {"headers": {"Host": "x"}})
    with pytest.raises(BadOption, match="headers"):
        read_options(nuclei.ADAPTER.schema, {"headers": {"X": "a\nb"}})
