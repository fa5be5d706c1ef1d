"""The OpenAPI document matches the running API and works with standard tools."""

import asyncio
import json
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from tests.support.api_harness import ApiHarness, Caller
from tests.support.paths import ROOT

pytestmark = [pytest.mark.integration, pytest.mark.slow]


# Runs beside the generated package, with a real 422 response on standard input.
USE_CLIENT = """
import sys, httpx
from client import AuthenticatedClient
from client.api.targets import list_targets

transport = httpx.MockTransport(lambda request: httpx.Response(422, text=sys.stdin.read()))
api = AuthenticatedClient("http://127.0.0.1", token="key", httpx_args={"transport": transport})
problem = list_targets.sync(client=api, limit=0)
print(type(problem).__name__, problem.code, *problem.fields.additional_keys)
"""


def operations(api: ApiHarness) -> list[tuple[str, str, dict[str, Any]]]:
    return [
        (method, re.sub(r"\{\w+\}", str(uuid4()), path), operation)
        for path, methods in api.app.openapi()["paths"].items()
        for method, operation in methods.items()
        if path.startswith("/v1/")
    ]


def test_document_has_readable_names(api: ApiHarness) -> None:
    document = api.app.openapi()
    ids = [operation["operationId"] for _, _, operation in operations(api)]
    tags = {tag for _, _, operation in operations(api) for tag in operation["tags"]}

    assert len(ids) == len(set(ids))
    assert not [name for name in ids if not re.fullmatch(r"[a-z]+(_[a-z]+)+", name)]
    assert not [name for name in document["components"]["schemas"] if "__" in name or "-" in name]
    assert tags == {tag["name"] for tag in document["tags"]}


def test_large_value_need_not_be_an_object(api: ApiHarness) -> None:
    operation = api.app.openapi()["paths"]["/v1/runs/{run_id}/values/{digest}"]["get"]

    assert operation["responses"]["200"]["content"]["application/json"]["schema"] == {}


def test_public_operations_share_their_error_responses(api: ApiHarness) -> None:
    for _, path, operation in operations(api):
        errors = {status: entry for status, entry in operation["responses"].items() if status >= "400"}
        assert not path.startswith("/v1/worker/")
        assert {"401", "403", "422", "429", "503"} <= errors.keys(), path
        assert "requestBody" not in operation or {"400", "413"} <= errors.keys(), path
        assert all(list(entry) == ["$ref"] for entry in errors.values()), path
    for entry in api.app.openapi()["components"]["responses"].values():
        assert list(entry["content"]) == ["application/problem+json"]


async def test_unknown_ids_get_a_documented_status(api: ApiHarness, caller: Caller) -> None:
    undocumented = []
    for method, path, operation in operations(api):
        if path.endswith("/stream"):
            continue
        filters = [entry["name"] for entry in operation.get("parameters", ()) if entry["in"] == "query"]
        for query in ({}, *({name: str(uuid4())} for name in filters)):
            response = await caller.http.request(method, path, params=query)
            if str(response.status_code) not in operation["responses"]:
                undocumented.append((method, path, query, response.status_code))

    assert not undocumented


async def test_every_operation_rejects_unknown_query_parameters(api: ApiHarness, caller: Caller) -> None:
    for method, path, _ in operations(api):
        response = await caller.http.request(method, path, params={"typo": "1"})
        assert (response.status_code, list(response.json()["fields"])) == (422, ["typo"]), (method, path)


async def test_root_leads_to_docs_with_local_assets(api: ApiHarness) -> None:
    async with api.client() as http:
        page = await http.get("/docs")
        assets = re.findall(r'(?:src|href)="([^"]+)"', page.text)

        assert page.url.path == "/docs"
        assert assets
        for asset in assets:
            assert asset.startswith("/docs/")
            assert (await http.get(asset)).status_code == 200


def run_with_generator(directory: Path, *command: str, stdin: str = "") -> str:
    """Run a command in the generator's own environment, because its typer pin conflicts with ours."""
    uv = shutil.which("uv") or ROOT / ".tools/uv/bin/uv"
    argv = [str(uv), "tool", "run", "--from", "openapi-python-client==0.29.1", *command]
    done = subprocess.run(argv, cwd=directory, input=stdin, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


async def test_generated_client_parses_a_validation_error(
    api: ApiHarness, caller: Caller, tmp_path: Path
) -> None:
    (tmp_path / "openapi.json").write_text(json.dumps(api.app.openapi()))
    (tmp_path / "config.json").write_text('{"post_hooks": []}')  # skip formatting
    options = ["--path=openapi.json", "--config=config.json", "--meta=none", "--output-path=client"]
    response = await caller.http.get("/v1/targets", params={"limit": 0})

    await asyncio.to_thread(
        run_with_generator, tmp_path, "openapi-python-client", "generate", "--fail-on-warning", *options
    )
    printed = await asyncio.to_thread(
        run_with_generator, tmp_path, "python", "-c", USE_CLIENT, stdin=response.text
    )

    assert printed == "Problem request.invalid limit\n"
