"""Reading of a user's check files."""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from runlane.cli.errors import CommandError, ExitCode
from runlane.core.documents import load_document
from runlane.scanning.tools.checks.validation import MAX_FILE_BYTES, validate_custom_checks


def read_checks(paths: Iterable[Path]) -> list[Mapping[str, Any]]:
    """Return the validated content of files and of directories' YAML files, or raise `CommandError`."""
    documents: list[Mapping[str, Any]] = []
    for path in paths:
        files = sorted([*path.rglob("*.yaml"), *path.rglob("*.yml")]) if path.is_dir() else [path]
        if not files:
            raise CommandError(f"{path} has no check files. Name them *.yaml.", ExitCode.USAGE)
        for file in files:
            try:
                with file.open("rb") as stream:
                    documents.append(
                        load_document(stream.read(MAX_FILE_BYTES + 1), "a check", MAX_FILE_BYTES)
                    )
                validate_custom_checks(documents)[-1].compile_patterns()
            except OSError as error:
                message = f"Cannot read the check file {file}: {error.strerror}."
                raise CommandError(message, ExitCode.USAGE, hint="runlane config check list") from error
            except ValueError as error:
                raise CommandError(f"Invalid check {file}: {error}", ExitCode.USAGE) from error
    return documents
