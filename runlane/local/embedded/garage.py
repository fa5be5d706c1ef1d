"""Garage, the embedded S3 server from conda-forge, run as a cluster of one node."""

import asyncio
import hashlib
import json
import signal
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from runlane.core import errors
from runlane.core.files import write_private
from runlane.local.embedded.errors import ProcessDied
from runlane.local.embedded.object_store import ObjectStore
from runlane.local.embedded.processes import ProcessSpec
from runlane.local.embedded.services import check_listening
from runlane.local.embedded.state import LOOPBACK, is_port_free

_REGION: Final = "us-east-1"
_NODE_CAPACITY_BYTES: Final = 10**12
"""The node's weight relative to other nodes. It is required, but it does not limit the stored data."""
_ADMIN_TIMEOUT_S: Final = 10.0
_CONFIG: Final = """\
# Relative paths allow the state folder to be moved.
metadata_dir = "metadata"
data_dir = "data"
# The default engine, LMDB, can be corrupted by an unclean shutdown.
db_engine = "sqlite"
metadata_fsync = true
data_fsync = true
replication_factor = 1
rpc_bind_addr = "{host}:{rpc_port}"
rpc_public_addr = "{host}:{rpc_port}"
rpc_secret = "{rpc_secret}"

[s3_api]
api_bind_addr = "{host}:{s3_port}"
s3_region = "{region}"
"""


class GarageStore(ObjectStore):
    """The Garage S3 server. Its secrets are in a private configuration file or passed on standard input."""

    port_names = ("s3", "s3_rpc")

    @property
    def access_key(self) -> str:
        """The key ID in the only format that Garage accepts: `GK` and 24 hexadecimal digits."""
        return f"GK{super().access_key[:24]}"

    @property
    def secret_key(self) -> str:
        return _expand_secret(super().secret_key)

    def environment(self) -> dict[str, str]:
        # Garage rejects requests that are signed for another region.
        return super().environment() | {"RUNLANE_S3_REGION": _REGION}

    async def prepare(self) -> None:
        await super().prepare()
        config = _CONFIG.format(
            host=LOOPBACK,
            region=_REGION,
            s3_port=self.state.port("s3"),
            rpc_port=self.state.port("s3_rpc"),
            rpc_secret=_expand_secret(self.state.secret("s3_rpc_secret")),
        )
        write_private(self._config_path, config.encode())

    def spec(self) -> ProcessSpec:
        return ProcessSpec(
            self.name,
            self._argv("server"),
            self._process_env(),
            ready=self._ready,
            before_start=self._before_start,
            # On SIGTERM, Garage waits up to 10 s for idle connections. A kill loses no acknowledged upload.
            stop_signal=signal.SIGKILL,
            cwd=self.folder,
        )

    def _argv(self, *arguments: str) -> tuple[str, ...]:
        # The absolute path makes the command line unique to this installation, which adoption relies on.
        return (str(self.binary.path), "--config", str(self._config_path), *arguments)

    def _process_env(self) -> dict[str, str]:
        # By default, Garage logs every request.
        return super()._process_env() | {"RUST_LOG": "warn", "NO_COLOR": "1"}

    @property
    def _config_path(self) -> Path:
        return self.folder / "garage.toml"

    def _before_start(self) -> None:
        # If Garage cannot bind its S3 port, it keeps running without it and never becomes ready.
        for port in map(self.state.port, self.port_names):
            if not is_port_free(port):
                raise ProcessDied(f"Garage cannot start because port {port} is in use.")
        # Garage never deletes the blocks that it was writing when it was killed.
        for path in (self.folder / "data").glob("*/*/*.tmp*"):
            path.unlink()
        # A crash during the first start can leave half a key pair, which Garage does not repair. The layout
        # names the node by its key, so both are created again. Objects depend on neither.
        keys = [self.folder / "metadata" / name for name in ("node_key", "node_key.pub")]
        if not all(path.exists() and path.stat().st_size for path in keys):
            for path in (self.folder / "metadata/cluster_layout", *keys):
                path.unlink(missing_ok=True)

    async def _ready(self) -> None:
        """Set up the cluster layout and the key if they are missing, and check that S3 requests succeed.

        This cannot wait for `provision`, because Garage answers no S3 request without them. It also restores
        a layout file that a crash truncated, since Garage rewrites that file in place.
        """
        await check_listening(self.state.port("s3"))
        await asyncio.to_thread(self._ensure_layout)
        await asyncio.to_thread(self._ensure_key)
        await super()._ready()

    def _ensure_layout(self) -> None:
        status = self._call_admin("GetClusterStatus")
        if status["layoutVersion"] == 0:
            role = {"id": status["nodes"][0]["id"], "zone": "local", "capacity": _NODE_CAPACITY_BYTES}
            self._call_admin("UpdateClusterLayout", {"roles": [role | {"tags": []}]})
            self._call_admin("ApplyClusterLayout", {"version": 1})

    def _ensure_key(self) -> None:
        if not any(key["id"] == self.access_key for key in self._call_admin("ListKeys")):
            key = {"name": "runlane", "accessKeyId": self.access_key, "secretAccessKey": self.secret_key}
            self._call_admin("ImportKey", key)
        self._call_admin("UpdateKey", {"id": self.access_key, "body": {"allow": {"createBucket": True}}})

    def _call_admin(self, operation: str, body: Mapping[str, object] | None = None) -> Any:
        """Run an admin API operation through Garage's CLI and RPC port, and return the decoded response.

        The HTTP admin API stays disabled. It checks its token with Argon2, after which the server holds on to
        about 100 MiB of memory.

        Raises:
            Unavailable: The operation failed or timed out.
        """
        try:
            result = subprocess.run(
                self._argv("json-api", operation, "-"),
                input=json.dumps(body),
                env=self._process_env(),
                cwd=self.folder,
                capture_output=True,
                errors="replace",
                timeout=_ADMIN_TIMEOUT_S,
                check=False,
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            raise errors.Unavailable(f"Garage's {operation} operation failed: {error}") from error
        if result.returncode != 0:
            raise errors.Unavailable(f"Garage's {operation} operation failed: {result.stderr.strip()[-300:]}")
        return json.loads(result.stdout)


def _expand_secret(secret: str) -> str:
    """Derive the 64 hexadecimal digits that Garage requires from one of the state's shorter secrets."""
    return hashlib.sha256(secret.encode()).hexdigest()
