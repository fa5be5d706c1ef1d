"""Configuration values that `Settings` builds for layers that it must not import."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class StorageConfig:
    """The address and credentials of the S3 server."""

    endpoint: str
    access_key: str
    secret_key: str
    region: str
    public_url: str = ""


@dataclass
class DispatchLimits:
    """Bounds on the batches that one workflow dispatches."""

    window: int = 16
    """Concurrent batches per step."""
    budget: int = 200
    """Total batches per workflow, including retries."""
    open_shards: int = 4
    """Concurrent shards per step."""
    min_batch_size: int = 1
    """The minimum jobs per batch, provided that enough are due."""
