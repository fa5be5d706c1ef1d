"""The raw requests of community templates, which nuclei's own filter cannot see."""

import json
from pathlib import Path

import pytest
import yaml

from runlane.scanning.tools.adapters.nuclei_templates import find_raw_writes

GET = "GET /a HTTP/1.1\nHost: {{Hostname}}\n"


@pytest.mark.parametrize(
    ("requests", "is_excluded"),
    [
        ([GET, f"@timeout: 10s\n{GET}\n"], False),
        ([GET, GET.replace("GET", "POST")], True),
        ([f"{GET}\na=1\n"], True),
        ([GET.replace("GET", "{{method}}")], True),
        ([1], True),
    ],
)
@pytest.mark.parametrize("key", ["http", "requests"])
def test_only_plain_gets_run_by_default(
    tmp_path: Path, requests: list[object], is_excluded: bool, key: str
) -> None:
    folder = tmp_path / "http/technologies/vendor"
    folder.mkdir(parents=True)
    (folder / "raw.yaml").write_text(
        yaml.safe_dump({"id": "raw", "http": [{"raw": [GET]}], key: [{"raw": requests}]})
    )
    (folder / "plain.yaml").write_text(yaml.safe_dump({"id": "plain", "http": [{"method": "GET"}]}))

    assert find_raw_writes(tmp_path) == [str(folder / "raw.yaml")] * is_excluded


def test_every_section_of_a_template_counts_however_its_file_is_written(tmp_path: Path) -> None:
    folder = tmp_path / "http/technologies"
    folder.mkdir(parents=True)
    sections = [{"method": "GET"}, {"raw": [GET]}, {"raw": [GET.replace("GET", "PUT")]}]
    (folder / "quoted.yml").write_text(json.dumps({"id": "a", "http": sections}))
    (folder / "reads.yml").write_text(json.dumps({"id": "b", "http": sections[:2]}))
    (folder / "unreadable.yaml").write_text("raw: [")

    assert find_raw_writes(tmp_path) == [str(folder / name) for name in ("quoted.yml", "unreadable.yaml")]
