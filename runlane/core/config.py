"""Configuration types for S3, Temporal, the language model and job dispatch.

They are defined here so that `Settings` can build them without importing the modules that use them.
"""

from dataclasses import dataclass, field
from typing import Final

_TLS_SCHEME: Final = "https://"


@dataclass(frozen=True, slots=True)
class StorageConfig:
    """The address and credentials of the S3 server."""

    endpoint: str
    access_key: str
    """If empty, the AWS role or credentials of the process are used."""
    secret_key: str = field(repr=False)
    region: str
    public_url: str = ""
    shared_bucket: str = ""
    """`bucket` or `bucket/prefix` for all objects. If empty, each kind of object has its own bucket."""


@dataclass(frozen=True, slots=True)
class PublicEndpoints:
    """The addresses that scan workers connect to, and the file of the authority that certifies them."""

    api: str
    gateway: str
    uploads: str
    ca_file: str


@dataclass(frozen=True, slots=True)
class TemporalConfig:
    """The address and credentials for connecting to Temporal, directly or through Runlane's gateway."""

    address: str
    """host:port, or https://host:port for TLS."""
    namespace: str = "default"
    api_key: str = field(default="", repr=False)
    tls: bool = False
    """Whether to use TLS even if the address has no scheme."""
    server_name: str = ""
    """The name in the server's certificate, if it differs from the host."""
    cert_file: str = ""
    key_file: str = ""

    @property
    def target(self) -> str:
        """The Temporal server's address as host:port."""
        target = self.address.removeprefix(_TLS_SCHEME)
        has_port = target.rpartition(":")[2].isdigit()
        return target if has_port or not self.uses_tls else f"{target}:443"

    @property
    def uses_tls(self) -> bool:
        return self.tls or self.address.startswith(_TLS_SCHEME)


@dataclass
class DispatchLimits:
    """Limits on how many batches of jobs one workflow sends to scan workers, and on the batches' size."""

    window: int = 64
    """The most concurrent batches per step. Beyond 16, a step gets only as many as there are worker slots."""
    budget: int = 200
    """Total batches per workflow, including retries."""
    open_shards: int = 4
    """Concurrent shards per step."""
    min_batch_size: int = 1
    """The minimum jobs per batch, provided that enough are due."""
    max_batch_size: int = 100
    """The maximum jobs per batch. A tool's own limit may be lower."""
    finalize_jobs: int = 1_600
    """The number of jobs at which no more batches are added to one result activity. Batches are never split.

    Result activities reach these sixteen full batches only while batches end faster than they merge.
    """
    finalize_wait_s: float = 1.0
    """How long the results of a batch may wait for those of others, while batches end in quick succession."""


@dataclass(frozen=True, slots=True)
class ModelConfig:
    """The language model's OpenAI-compatible endpoint.

    `daily_tokens` is the limit per workspace and UTC day.
    """

    url: str
    name: str
    api_key: str = field(default="", repr=False)
    daily_tokens: int = 1_000_000
    timeout_s: float = 120.0
