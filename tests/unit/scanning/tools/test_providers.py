"""Passing third-party API keys to subfinder through secret references and a private file."""

import json
from pathlib import Path

import pytest

from runlane.core.outcomes import Outcome
from runlane.scanning.catalog import config_errors
from runlane.scanning.tools.adapters import subfinder
from runlane.scanning.tools.adapters.adapter import ToolContext, ToolJob
from runlane.scanning.tools.adapters.options import BadOption, ToolOptions, provider_file, read_options
from runlane.scanning.worker.children import Launcher
from runlane.scanning.worker.programs import ProgramHost
from runlane_sdk._engine.secret_refs import find_secret_names, resolve_references
from tests.support.scanner.program_batches import make_batch, outcomes, run

REFERENCES = {
    "shodan": {"secret_ref": "shodan"},
    "censys": [{"secret_ref": "censys"}, {"secret_ref": "spare"}],
}
VALUES = {"shodan": "q7ZwKey", "censys": "id:q7Zw", "spare": "$HOME"}


def test_resolved_keys_are_written_to_a_private_file() -> None:
    options = read_options(subfinder.ADAPTER.schema, {"providers": resolve_references(REFERENCES, VALUES)})
    command, _ = subfinder.find_names(ToolJob("j", "lab.test"), options, ToolContext("/private"))
    plain, _ = subfinder.find_names(ToolJob("j", "lab.test"), ToolOptions(), ToolContext("/private"))

    (name,) = command.files
    assert config_errors("subfinder", {"providers": REFERENCES}) == {}
    assert find_secret_names(REFERENCES) == {"shodan", "censys", "spare"}
    assert command.argv[-2:] == ("-provider-config", f"/private/{name}")
    assert json.loads(command.files[name]) == {"shodan": ["q7ZwKey"], "censys": ["id:q7Zw", "$HOME"]}
    assert "q7Zw" not in " ".join(command.argv) + repr(command)
    assert ("-provider-config" in plain.argv, dict(plain.files)) == (False, {})


def test_key_file_prevents_variable_expansion() -> None:
    """subfinder expands words that start with a dollar sign, even inside quotes."""
    (word,) = provider_file(resolve_references(REFERENCES, VALUES)).split()

    assert not word.strip(b'"`').startswith(b"$")


@pytest.mark.parametrize("keys", ["q7ZwKey", ["q7ZwKey"], [{"secret_ref": "a"}, "q7ZwKey"]])
def test_literal_key_is_rejected_without_being_echoed(keys: object) -> None:
    (error,) = config_errors("subfinder", {"providers": {"shodan": keys}}).values()

    assert "references to secrets" in error
    assert "q7Zw" not in error


@pytest.mark.parametrize(
    "providers", [{}, [], {"Shodan": "k"}, {"a": []}, {"a": ["k"] * 11}, {"a": "two words"}, {"a": {"b": 1}}]
)
def test_malformed_providers_are_rejected(providers: object) -> None:
    with pytest.raises(BadOption, match="providers"):
        read_options(subfinder.ADAPTER.schema, {"providers": providers})


SUBFINDER = """#!/bin/sh
for file; do :; done
stat -c %a "$file" > WITNESS
cat "$file" >> WITNESS
"""


async def test_key_file_is_private_and_removed_after_the_attempt(tmp_path: Path) -> None:
    """A stub subfinder records the file's mode and content."""
    witness = tmp_path / "witness"
    for name, text in (("subfinder", SUBFINDER.replace("WITNESS", str(witness))), ("dnsx", "#!/bin/sh\n")):
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)
    paths = {name: str(tmp_path / name) for name in ("subfinder", "dnsx")}
    options = {"providers": {"shodan": "q7ZwKey"}}

    async with Launcher() as launcher:
        host = ProgramHost(launcher, tmp_path / "work", paths)
        members = await run(make_batch(host, subfinder.ADAPTER, "lab", options=options))

    mode, content = witness.read_text().splitlines()
    assert outcomes(members) == {"lab": Outcome.COMPLETED}
    assert (mode, json.loads(content)) == ("600", {"shodan": ["q7ZwKey"]})
    assert list((tmp_path / "work").rglob("*")) == []
    assert "q7Zw" not in repr(members)
