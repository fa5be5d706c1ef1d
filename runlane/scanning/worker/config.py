"""Configuration of a scan worker."""

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from runlane.core.errors import Invalid

CONTAINERS_PER_SLOT: Final = 2
"""Concurrent containers for each slot of the toolset `container`."""

_DIGEST: Final = re.compile(r"sha256:[0-9a-f]{64}")


@dataclass(frozen=True, slots=True)
class ScanLimits:
    """A scan worker's resource limits and timeouts for running batches of jobs."""

    job_output_bytes: int = 16 * 1024 * 1024
    """Maximum size of a job's records. A larger result is truncated and marked incomplete."""
    batch_output_bytes: int = 64 * 1024 * 1024
    """The maximum output of one child process, which is killed if it writes more."""
    memory_bytes: int = 2 * 1024 * 1024 * 1024
    """Address space of one child."""
    spool_bytes: int = 256 * 1024 * 1024
    """Disk space for undelivered results. Results that do not fit are not spooled."""
    flush_after_s: float = 1.0
    """Maximum time that a finished job waits for the rest of its batch before it is staged."""
    claim_timeout_s: float = 60.0
    """How long a claim is retried during an API outage before the batch is released."""
    stage_timeout_s: float = 300.0
    """How long a batch retries delivery before leaving its results to the spool."""
    drain_s: float = 0.0
    """Grace period for running batches at shutdown. With 0 they are released immediately."""


@dataclass(frozen=True, slots=True)
class ContainerSettings:
    """The limits that the operator of a scan host sets on connectors."""

    allowed_digests: frozenset[str]
    """Digests of the only images that may run. The API cannot override this list."""
    max_concurrent: int = 4
    network: str = "bridge"
    """Network of connectors that contact their targets."""


@dataclass(frozen=True, slots=True)
class ScanSettings:
    api_url: str
    state_dir: Path
    """Folder of the credential and the spool; only one worker may use it at a time."""
    name: str
    toolsets: Mapping[str, int] = field(default_factory=lambda: {"probe": 8})
    """Concurrent batches per toolset, or empty for the defaults of all. Toolsets do not share slots."""
    tools: Mapping[str, str] = field(default_factory=dict)
    """Detected versions of external tools."""
    enrollment_key: str = field(default="", repr=False)
    """API key with the permission `worker:join`; needed until the worker has a credential of its own."""
    temporal_address: str = ""
    """The gateway's host:port. If empty, the address from the join response is used."""
    upload_url: str = ""
    """The origin to send uploads to. If empty, the one in each presigned URL is used."""
    max_replicas: int = 1
    """How many workers may run with these settings, each with a numbered folder and name."""
    template_update_hours: float = 24.0
    """The interval between updates of the programs' templates, or 0 to download none."""
    connector_dir: str = ""
    """The folder of the connectors that run as local commands, if any."""
    limits: ScanLimits = field(default_factory=ScanLimits)
    containers: ContainerSettings | None = None
    """The settings for running tools in containers, or None to disable them."""


def engine_url() -> str:
    """Return the URL of the container engine, as Docker's own client finds it."""
    return os.environ.get("DOCKER_HOST") or "unix:///var/run/docker.sock"


def parse_digests(text: str) -> frozenset[str]:
    """Parse image digests separated by commas or whitespace. `@path` reads them from a file.

    Raises:
        Invalid: A digest is malformed or the file is unreadable.
    """
    if text.startswith("@"):
        try:
            lines = Path(text[1:]).read_text(encoding="utf-8").splitlines()
        except OSError as error:
            raise Invalid(
                f"Cannot read the file specified in RUNLANE_CONTAINER_ALLOWED_IMAGES: {error}"
            ) from error
        text = " ".join(line.split("#")[0] for line in lines)
    digests = text.replace(",", " ").split()
    for digest in digests:
        if not _DIGEST.fullmatch(digest):
            raise Invalid(f"Invalid image digest {digest[:100]!r}. Use 'sha256:' followed by 64 hex digits.")
    return frozenset(digests)
