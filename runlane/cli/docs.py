"""Generate reference documentation from the code."""

import json
from collections.abc import Mapping
from pathlib import Path

from api.app import create_app
from runlane.bridge.events.docs import render_events
from runlane.bridge.events.schemas import asyncapi_document, event_schemas
from runlane.cli.command_docs import render_commands
from runlane.cli.state_docs import render_states
from runlane.scanning.catalog import render_tools
from runlane.scanning.tools.checks.docs import render_checks
from runlane.scanning.tools.connectors.manifest import manifest_schema
from runlane.settings import Settings, example_environment, render_settings
from runlane.work.docs import render_event_classes, render_kinds


def generated_documents() -> Mapping[Path, str]:
    """Return the content of each generated file, keyed by repository path."""
    return {
        Path("docs/generated/openapi.json"): openapi_document(),
        Path("docs/generated/connector.schema.json"): manifest_schema(),
        Path("docs/generated/cli.md"): render_commands(),
        Path("docs/generated/settings.md"): render_settings(),
        Path("docs/generated/tools.md"): render_tools(),
        Path("docs/generated/checks.md"): render_checks(),
        Path("docs/generated/events.md"): render_events(),
        Path("docs/generated/events.schema.json"): event_schemas(),
        Path("docs/generated/asyncapi.json"): asyncapi_document(),
        Path("docs/generated/states.md"): render_states(),
        Path("docs/generated/kinds.md"): render_kinds(),
        Path("sdk/runlane_sdk/events.py"): render_event_classes(),
        Path(".env.example"): example_environment(),
    }


def openapi_document() -> str:
    """Render the OpenAPI document with sorted keys."""
    schema = create_app(Settings.model_validate({})).openapi()
    schema["x-generated"] = "from the package `api` by `runlane admin docs`. Do not edit"
    return json.dumps(schema, indent=1, sort_keys=True, ensure_ascii=False) + "\n"


def write_docs(root: Path, *, is_check: bool) -> list[Path]:
    """Update the generated files, such as the OpenAPI document. Return the paths of those that were outdated.

    With `is_check`, the paths are returned but nothing is written.
    """
    changed: list[Path] = []
    for relative_path, text in generated_documents().items():
        path = root / relative_path
        if path.exists() and path.read_text() == text:
            continue
        changed.append(relative_path)
        if not is_check:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
    return changed
