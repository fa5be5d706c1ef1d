"""The `runlane config connector` commands."""

from pathlib import Path
from typing import Annotated, Final

import typer

from runlane.cli.client import Json, open_client
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import JsonFlag, PlatformFlag, Reason
from runlane.cli.output import Column, print_all, print_result

app = typer.Typer(
    no_args_is_help=True, help="Add your own scan tools, as container images or local commands."
)

MANIFEST: Final = "manifest.yaml"
COLUMNS = (
    Column("NAME", "slug"), Column("VERSION", "version"), Column("CATEGORY", "category"),
    Column("INPUT", "fans_out"), Column("ENABLED", "enabled"), Column("WORKSPACE", "workspace_id"),
    Column("IMAGE", "image"), Column("DIGEST", "digest"),
)  # fmt: skip

ManifestPath = Annotated[Path, typer.Argument(metavar="FILE", help="A manifest file or its directory.")]
Digest = Annotated[
    str | None, typer.Option("--digest", help="Image digest (sha256:…); overrides the manifest.")
]


@app.command("validate")
def validate(file: ManifestPath, digest: Digest = None, as_json: JsonFlag = False) -> None:
    """Validate a connector's manifest file without registering it."""
    from runlane.scanning.tools.connectors import read_manifest

    manifest = read_manifest(_read(file, digest))
    print_result(
        manifest.as_json(),
        f"{manifest.slug} {manifest.version} is a valid {manifest.category} connector.",
        as_json=as_json,
    )


@app.command("create")
def create(
    file: ManifestPath,
    digest: Digest = None,
    platform: PlatformFlag = False,
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Register a scan tool, or update its manifest.

    The tool runs only on scan workers that allow its image, or have its command in RUNLANE_CONNECTOR_DIR.
    """
    from runlane.scanning.tools.connectors import read_manifest

    manifest = read_manifest(_read(file, digest)).as_json()
    with open_client() as client:
        result = client.post(_path(platform), {"manifest": manifest, "reason": reason})
    verb = "was" if result["is_changed"] else "was already"
    source = result["digest"] or "a command that workers must have in RUNLANE_CONNECTOR_DIR"
    message = f"Connector {result['slug']} {result['version']} {verb} registered ({source})."
    print_result(result, message, as_json=as_json)


@app.command("list")
def list_connectors(platform: PlatformFlag = False, as_json: JsonFlag = False) -> None:
    """List the available connectors."""
    print_all(_path(platform), COLUMNS, as_json=as_json)


def _read(file: Path, digest: str | None) -> Json:
    """Load a connector's manifest from a file, optionally replacing the image digest in it."""
    from runlane.scanning.tools.connectors import load_manifest

    path = file / MANIFEST if file.is_dir() else file
    try:
        document = load_manifest(path.read_bytes())
    except OSError as error:
        raise CommandError(f"Cannot read {path}: {error.strerror}.", ExitCode.USAGE) from error
    return {**document} if digest is None else {**document, "digest": digest}


def _path(platform: bool) -> str:
    return "/v1/platform/connectors" if platform else "/v1/connectors"
