"""Data types for containers, which can be imported without loading the Docker SDK."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

MIB: Final = 1024 * 1024

NO_NETWORK: Final = "none"


@dataclass(frozen=True, slots=True)
class ContainerImage:
    """A container image that the local container engine has already downloaded."""

    id: str
    """`sha256:` followed by the digest of the image configuration."""
    repo_digests: tuple[str, ...] = ()
    """`repository@sha256:…`, for each registry that it came from."""
    has_volumes: bool = False
    """Whether the image declares volumes, which the engine would create without a size limit."""

    def has_digest(self, digest: str) -> bool:
        """Return whether the digest is the image's ID or one of its registry digests."""
        return self.id == digest or any(name.endswith(f"@{digest}") for name in self.repo_digests)


@dataclass(frozen=True, slots=True)
class ContainerSpec:
    """The settings of one scan tool's container, such as its image and command.

    All other container settings are fixed to safe values by `build_create_request`.
    """

    image_id: str
    argv: tuple[str, ...]
    """The full command, which overrides the image's entry point."""
    has_stdin: bool
    memory_bytes: int
    cpus: float
    pids: int
    tmpfs_bytes: int
    network: str = NO_NETWORK
    labels: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class ContainerExit:
    code: int
    is_oom: bool
    """Whether the kernel killed one of its processes because its memory was used up."""


@dataclass(frozen=True, slots=True)
class EngineInfo:
    name: str
    version: str
    api_version: str
    unsupported_limits: tuple[str, ...]
    """Resource limits that the engine cannot enforce."""
