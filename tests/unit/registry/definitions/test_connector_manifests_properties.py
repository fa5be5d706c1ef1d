"""Properties of connector manifests under arbitrary modifications."""

import orjson
import pytest
from hypothesis import given
from hypothesis import strategies as st

from runlane.core.errors import Invalid
from runlane.scanning.tools.adapters.adapter import BadTarget, PerJob, ToolContext, ToolJob
from runlane.scanning.tools.adapters.options import read_options
from runlane.scanning.tools.connectors import Manifest, read_manifest
from tests.support.scanner.manifests import MANIFEST

pytestmark = pytest.mark.slow

JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=20),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=12), inner, max_size=4),
    max_leaves=8,
)
PATHS = st.sampled_from(
    [
        *((key,) for key in MANIFEST),
        *(("options", name) for name in ("ports", "timing", "banners", "order", "new")),
        *(("options", "timing", key) for key in ("type", "low", "high", "default", "new")),
        *(("limits", name) for name in ("memory_mb", "cpus", "timeout_s", "max_batch", "parallelism", "new")),
        ("new",),
    ]
)


def changed(path: tuple[str, ...], value: object) -> dict[str, object]:
    """Return a copy of the manifest with the value at `path` replaced."""
    document: dict[str, object] = orjson.loads(orjson.dumps(MANIFEST))
    part = document
    for key in path[:-1]:
        part = part[key]  # type: ignore[assignment]  # every path leads through objects
    part[path[-1]] = value
    return document


def read(document: object) -> Manifest | Invalid:
    try:
        return read_manifest(document)
    except Invalid as error:
        return error


@given(PATHS, JSON)
def test_modified_manifest_round_trips_or_is_rejected(path: tuple[str, ...], value: object) -> None:
    found = read(changed(path, value))

    if isinstance(found, Manifest):
        assert read_manifest(orjson.loads(orjson.dumps(found.as_json()))) == found
    else:
        assert found.code == "connector.invalid"
        assert found.fields


@given(JSON)
def test_arbitrary_json_is_rejected_without_crashing(value: object) -> None:
    assert isinstance(read(value), Invalid)


def build_argv(manifest: Manifest, job: ToolJob) -> tuple[str, ...]:
    execution = manifest.adapter().execution
    assert isinstance(execution, PerJob)
    command, _ = execution.stages[0](job, read_options(manifest.option_schema(), {}), ToolContext("/nowhere"))
    return command.argv


@given(
    st.text(max_size=30),
    st.ip_addresses().map(str),
    st.lists(
        st.sampled_from(["{host}", "{address}", "{port}", "{url}", "--x={host}", "-u{url}"]), max_size=6
    ),
    st.text(max_size=30),
)
def test_job_values_cannot_inject_options(host: str, address: str, argv: list[str], url: str) -> None:
    manifest = read_manifest(
        {**MANIFEST, "category": "http_probe", "fans_out": "web_services", "output": "records", "argv": argv}
    )

    try:
        found = build_argv(manifest, ToolJob("a", host, address, 80, url))
    except BadTarget:
        assert host.startswith("-") or url.startswith("-")
        return

    assert len(found) == 1 + len(argv)
    for argument, template in zip(found[1:], argv, strict=True):
        assert argument.startswith("-") is template.startswith("-")
