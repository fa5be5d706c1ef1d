"""Custom headers are passed to external programs in a private file, because arguments are public."""

import json
from types import ModuleType

import pytest

from runlane.tools.adapters import httpx, katana, nuclei
from runlane.tools.adapters.adapter import ToolContext, ToolJob
from runlane.tools.adapters.options import BadOption, ToolOptions, read_options, schema_errors

JOB = ToolJob("job", "127.0.0.1", "127.0.0.1", 80, "http://127.0.0.1:80/")
HEADERS = {"Authorization": "Bearer q7Zw", "X-Scan": 'a "b"'}


@pytest.mark.parametrize(("tool", "flag"), [(httpx, "header"), (nuclei, "header"), (katana, "headers")])
def test_headers_are_passed_in_a_private_file(tool: ModuleType, flag: str) -> None:
    command = tool.build_command([JOB], ToolOptions(values={"headers": HEADERS}), ToolContext("/private"))
    plain = tool.build_command([JOB], ToolOptions(), ToolContext("/private"))

    (path,) = command.files
    assert command.argv[command.argv.index("-config") + 1] == f"/private/{path}"
    assert json.loads(command.files[path]) == {flag: ["Authorization: Bearer q7Zw", 'X-Scan: a "b"']}
    assert "q7Zw" not in " ".join(command.argv) + repr(command)
    assert ("-config" in plain.argv, dict(plain.files)) == (False, {})


def test_header_validation_accepts_secret_references() -> None:
    referring = {"headers": {"Authorization": {"secret_ref": "shop"}}}

    assert schema_errors(nuclei.ADAPTER.schema, referring) == {}
    assert "headers" in schema_errors(nuclei.ADAPTER.schema, {"headers": {"Host": "x"}})
    with pytest.raises(BadOption, match="headers"):
        read_options(nuclei.ADAPTER.schema, {"headers": {"X": "a\nb"}})
