"""Connector manifests: validation, command lines and the records protocol."""

import re
from pathlib import Path

import orjson
import pytest

from runlane.core.errors import Invalid
from runlane.scanning.tools import FanOut, MalformedRecord, ProcessMode, Toolset
from runlane.scanning.tools.adapters.adapter import (
    BadTarget,
    Command,
    OutputReader,
    PerJob,
    ProcessResult,
    ToolContext,
    ToolJob,
)
from runlane.scanning.tools.adapters.options import read_options, schema_errors
from runlane.scanning.tools.connectors import ContainerLimits, Manifest, load_manifest, read_manifest
from runlane.scanning.tools.connectors.manifest import manifest_schema
from runlane.scanning.tools.connectors.records import RecordReader
from tests.support.paths import ROOT
from tests.support.scanner.manifests import DIGEST, MANIFEST

ECHO: dict[str, object] = {
    "slug": "echo",
    "name": "echo",
    "version": "1",
    "category": "subdomains",
    "fans_out": "targets",
    "image": "echo",
    "digest": DIGEST,
    "entrypoint": ["/echo"],
    "input": "stdin",
    "output": "records",
    "network": "none",
    "options": {"times": {"type": "integer", "low": 0, "high": 9, "default": 1}},
}


def manifest_errors(**changes: object) -> dict[str, str]:
    with pytest.raises(Invalid) as rejected:
        read_manifest({**MANIFEST, **changes})
    assert rejected.value.code == "connector.invalid"
    return rejected.value.fields


def start(manifest: Manifest, job: ToolJob, **config: object) -> tuple[Command, OutputReader]:
    execution = manifest.adapter().execution
    assert isinstance(execution, PerJob)
    return execution.stages[0](job, read_options(manifest.option_schema(), config), ToolContext("/nowhere"))


def test_manifest_defines_a_tool_and_round_trips() -> None:
    manifest = read_manifest(MANIFEST)

    tool = manifest.tool()

    assert (tool.name, tool.toolset, tool.runner.process_mode) == (
        "nmap-image",
        Toolset.CONTAINER,
        ProcessMode.PER_JOB,
    )
    assert (tool.fans_out, tool.timeout_s, tool.parallelism) == (FanOut.HOSTS, 60, 3)
    assert (tool.max_batch, tool.large_max_batch, tool.version) == (6, 6, "7.93")
    assert read_manifest(orjson.loads(orjson.dumps(manifest.as_json()))) == manifest


def test_placeholders_are_replaced_with_job_values() -> None:
    job = ToolJob("a", "host.test", "192.0.2.7")

    command, _ = start(read_manifest(MANIFEST), job, ports="80,443", banners=False)

    assert command.argv == ("/usr/bin/nmap", "-n", "-T4", "-p", "80,443", "--", "192.0.2.7")


def test_ipv6_and_flags_add_arguments() -> None:
    job = ToolJob("a", "host.test", "2001:db8::7")

    command, _ = start(read_manifest(MANIFEST), job, ports=[22], timing=2)

    assert command.argv[1:] == ("-n", "-6", "--script", "banner", "-T2", "-p", "22", "--", "2001:db8::7")


def test_excluded_ports_are_never_scanned() -> None:
    manifest = read_manifest(MANIFEST)
    job = ToolJob("a", "192.0.2.7", "192.0.2.7")

    command, _ = start(manifest, job, ports="22,80", deny=[":22"])

    assert "80" in command.argv
    with pytest.raises(BadTarget, match="every port is excluded"):
        start(manifest, job, ports="22", deny=[":22"])


def test_value_that_looks_like_an_option_is_never_an_argument() -> None:
    manifest = read_manifest({**MANIFEST, "argv": ["--target={host}"]})

    with pytest.raises(BadTarget, match="hyphen"):
        start(manifest, ToolJob("a", "-oN/etc/cron.d/x", "192.0.2.7"))


def test_step_options_are_validated_against_the_manifest() -> None:
    schema = read_manifest(MANIFEST).option_schema()

    found = schema_errors(
        schema, {"timing": 9, "order": "sideways", "banners": "yes", "script": "evil", "ports": "1-2"}
    )

    assert set(found) == {"timing", "order", "banners", "script"}


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("privileged", True),
        ("mounts", ["/:/host"]),
        ("volumes", {}),
        ("cap_add", ["NET_RAW"]),
        ("devices", ["/dev/kvm"]),
        ("user", "root"),
        ("env", {"A": "b"}),
        ("unheard-of", 1),
    ],
)
def test_unknown_keys_such_as_privileges_are_rejected(key: str, value: object) -> None:
    assert set(manifest_errors(**{key: value})) == {key}


def test_host_networking_is_rejected_with_an_explanation() -> None:
    assert "Network 'host' is not allowed" in manifest_errors(network="host")["network"]


@pytest.mark.parametrize(
    ("limit", "value"),
    [
        ("memory_mb", -1),
        ("memory_mb", 0),
        ("memory_mb", "512Mi"),
        ("memory_mb", 1.5),
        ("memory_mb", True),
        ("memory_mb", 10**9),
        ("cpus", float("nan")),
        ("cpus", float("inf")),
        ("cpus", "500m"),
        ("cpus", 0),
        ("cpus", None),
        ("pids", -5),
        ("tmpfs_mb", -1),
        ("timeout_s", 0),
        ("timeout_s", 1e9),
        ("silence_s", float("-inf")),
        ("output_mb", 100_000),
        ("parallelism", 0),
        ("max_batch", 101),
        ("swap_mb", 1),
    ],
)
def test_malformed_limit_is_rejected(limit: str, value: object) -> None:
    assert f"limits.{limit}" in manifest_errors(limits={limit: value})


def test_batch_that_could_take_days_is_refused() -> None:
    assert "limits.max_batch" in manifest_errors(
        limits={"timeout_s": 14_400, "parallelism": 1, "max_batch": 7}
    )


@pytest.mark.parametrize(
    ("change", "path"),
    [
        ({"slug": "Echo"}, "slug"),
        ({"slug": "echo\n"}, "slug"),
        ({"digest": "sha256:12"}, "digest"),
        ({"digest": None}, "digest"),
        ({"image": "tools/nmap:latest"}, "image"),
        ({"image": f"tools/nmap@{DIGEST}"}, "image"),
        ({"image": "../nmap"}, "image"),
        ({"image": "Tools/nmap"}, "image"),
        ({"entrypoint": []}, "entrypoint"),
        ({"entrypoint": ["nmap"]}, "entrypoint"),
        ({"entrypoint": ["/nmap", "{host}"]}, "entrypoint"),
        ({"argv": ["x{host}"]}, "argv.0"),
        ({"argv": ["{host}y"]}, "argv.0"),
        ({"argv": ["{hosts}"]}, "argv.0"),
        ({"argv": ["-n", "{url}"]}, "argv.1"),
        ({"argv": ["{port}"]}, "argv.0"),
        ({"argv": ["{option:missing}"]}, "argv.0"),
        ({"argv": ["--x={option:banners}"]}, "argv.0"),
        ({"argv": ["a\nb"]}, "argv.0"),
        ({"argv": "-n {host}"}, "argv"),
        ({"argv": ["x"] * 65}, "argv"),
        ({"options": {"ports": {"type": "ports"}, "allow": {"type": "flag"}}}, "options.allow"),
        (
            {"options": {"ports": {"type": "ports"}, "a": {"type": "integer", "low": -1, "default": 1}}},
            "options.a.low",
        ),
        ({"options": {"ports": {"type": "ports"}, "a": {"type": "text"}}}, "options.a.type"),
        (
            {"options": {"ports": {"type": "ports"}, "a": {"type": "choice", "of": ["-x"], "default": "-x"}}},
            "options.a.of.0",
        ),
        ({"options": {"ports": {"type": "integer", "default": 1}}}, "options.ports"),
        ({"options": []}, "options"),
        ({"category": "http_probe"}, "output"),
        ({"limits": [1]}, "limits"),
        ({"name": "a\x1b[2J"}, "name"),
    ],
)
def test_error_gives_the_path_of_the_invalid_field(change: dict[str, object], path: str) -> None:
    assert path in manifest_errors(**change)


def test_all_errors_are_reported_at_once() -> None:
    found = manifest_errors(slug="?", digest="?", network="host", limits={"pids": -1}, mounts=[])

    assert {"slug", "digest", "network", "limits.pids", "mounts"} <= set(found)


@pytest.mark.parametrize("raw", [None, [], "text", 1, {1: 2}])
def test_manifest_must_be_an_object(raw: object) -> None:
    with pytest.raises(Invalid) as rejected:
        read_manifest(raw)

    assert rejected.value.code == "connector.invalid"


@pytest.mark.parametrize("source", ["a: &x 1\nb: *x", "{", "\x00", "a: " + "[" * 60_000, "x" * 70_000])
def test_unparsable_file_is_rejected(source: str) -> None:
    with pytest.raises(Invalid):
        read_manifest(load_manifest(source))


def test_records_protocol_ends_with_a_done_message() -> None:
    command, reader = start(read_manifest(ECHO), ToolJob("a", "lab.test"), times=3, deny=["x.test"])

    request = orjson.loads(command.stdin)
    assert request["job"] == "a"
    assert request["target"]["host"] == "lab.test"
    assert request["options"] == {"times": 3, "allow": [], "bound": False, "deny": ["x.test"]}
    assert reader.feed(b'{"record": {"name": "www.lab.test"}}') == ({"name": "www.lab.test"},)
    assert reader.feed(b'{"tick": 1}') == ()
    assert (
        reader.feed(b'{"job": "a", "done": {"outcome": "completed", "complete": true, "reachable": true}}')
        == ()
    )
    conclusion = reader.conclude(ProcessResult(0, ""))
    assert (conclusion.failure, conclusion.complete, conclusion.reachable) == (None, True, True)


@pytest.mark.parametrize("line", [b"no json", b"[]", b'{"job": "b", "record": {}}', b'{"record": 1}', b"{}"])
def test_unrecognized_line_is_a_malformed_record(line: bytes) -> None:
    _, reader = start(read_manifest(ECHO), ToolJob("a", "lab.test"))

    with pytest.raises(MalformedRecord):
        reader.feed(line)


@pytest.mark.parametrize("line", [b"", b" \r"])
def test_empty_line_is_no_lost_record(line: bytes) -> None:
    assert RecordReader("job").feed(line) == ()


def test_deeply_nested_output_is_truncated() -> None:
    _, reader = start(read_manifest(ECHO), ToolJob("a", "lab.test"))
    deep = b'{"a":' * 900 + b"{}" + b"}" * 900
    last = b'{"done":{"outcome":"completed","complete":true,"coverage":%b,"error":%b}}' % (deep, deep)

    (record,) = reader.feed(b'{"record":%b}' % deep)
    reader.feed(last)
    conclusion = reader.conclude(ProcessResult(0, ""))

    assert orjson.dumps(record).count(b"a") == orjson.dumps(conclusion.coverage).count(b"a") < 100
    assert (conclusion.complete, conclusion.note) == (True, None)


def test_container_fails_without_a_done_message() -> None:
    _, reader = start(read_manifest(ECHO), ToolJob("a", "lab.test"))

    assert reader.conclude(ProcessResult(0, "")).failure == "The tool exited without reporting completion."


def test_fatal_outcome_is_not_retried() -> None:
    _, reader = start(read_manifest(ECHO), ToolJob("a", "lab.test"))
    reader.feed(b'{"done": {"outcome": "fatal", "error": "no such thing"}}')

    with pytest.raises(BadTarget, match="no such thing"):
        reader.conclude(ProcessResult(1, ""))


SHIPPED = sorted(ROOT.glob("connectors/*/*/manifest.yaml"))


@pytest.mark.parametrize("path", SHIPPED, ids=lambda path: path.parent.name)
def test_shipped_manifest_is_valid_once_its_image_is_built(path: Path) -> None:
    document = {**load_manifest(path.read_bytes()), "digest": DIGEST}

    manifest = read_manifest(document)

    assert path.parent.parent.name == manifest.category


def test_connectors_are_shipped() -> None:
    assert {path.parent.name for path in SHIPPED} == {"nmap", "echo"}


def limit_bounds() -> dict[str, tuple[float, float]]:
    fields = ContainerLimits.model_json_schema()["properties"]
    return {name: (field["minimum"], field["maximum"]) for name, field in fields.items()}


def test_errors_quote_the_offending_value() -> None:
    errors = manifest_errors(limits={"pids": -5, "memory_mb": "512Mi"})

    assert errors["limits.pids"].endswith("(got -5)")
    assert errors["limits.memory_mb"].endswith("(got '512Mi')")


@pytest.mark.parametrize(
    "change",
    [
        {"password": "hunter2"},
        {"image": "me:hunter2@a.test/x"},
        {"digest": "hunter2" * 3},
        {"name": ["hunter2"]},
    ],
)
def test_errors_do_not_quote_possible_secrets(change: dict[str, object]) -> None:
    assert "hunter2" not in str(manifest_errors(**change))


def test_error_list_is_capped_and_reports_the_total() -> None:
    with pytest.raises(Invalid, match="first 50 of 500 errors") as rejected:
        read_manifest(MANIFEST | {f"key{number}": 1 for number in range(500)})

    assert len(rejected.value.fields) == 50


def test_default_limits_are_within_their_bounds() -> None:
    bounds = limit_bounds()

    assert set(bounds) == set(ContainerLimits().model_dump())
    for name, value in ContainerLimits().model_dump().items():
        low, high = bounds[name]
        assert low <= float(str(value)) <= high


def test_json_schema_matches_the_parser() -> None:
    models = orjson.loads(manifest_schema())["$defs"]
    schema = models["ImageManifest"]
    document = read_manifest(MANIFEST).as_json()

    assert set(schema["properties"]) == set(document)
    assert set(models["ContainerLimits"]["properties"]) == set(ContainerLimits().model_dump())
    (option,) = schema["properties"]["options"]["patternProperties"].values()
    kinds = set(option["discriminator"]["mapping"])
    assert kinds == {"integer", "flag", "choice", "ports"}
    with pytest.raises(Invalid) as rejected:
        read_manifest({})
    assert set(rejected.value.fields) == set(schema["required"])


def test_reference_page_documents_every_key_and_limit() -> None:
    page = (ROOT / "docs/reference/connector-manifest.md").read_text()
    rows = [
        [cell.strip() for cell in line.strip("|").split("|")] for line in page.splitlines() if line[:1] == "|"
    ]
    documented = {name: row for row in rows for name in re.findall(r"`([a-z0-9_-]+)`", row[0])}

    assert set(read_manifest(MANIFEST).as_json()) <= set(documented)
    for name, (low, high) in limit_bounds().items():
        assert [float(cell) for cell in documented[name][1:]] == [
            ContainerLimits().model_dump()[name],
            low,
            high,
        ]
