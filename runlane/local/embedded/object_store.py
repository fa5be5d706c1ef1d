"""The embedded S3 server, which stores raw scan results and screenshots."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import urllib3
from minio import Minio
from minio.error import MinioException

from runlane.core import errors, names
from runlane.core.processes import python_argv
from runlane.local.embedded.binaries import NANIO
from runlane.local.embedded.processes import ProcessSpec
from runlane.local.embedded.services import PROBE_TIMEOUT_S, EmbeddedServer, check_listening
from runlane.local.embedded.state import LOOPBACK

BUCKETS: Final = (names.RESULTS_BUCKET, names.SCREENSHOTS_BUCKET)

_PARTIAL_UPLOAD_GLOB: Final = ".tmp.*"


class ObjectStore(EmbeddedServer):
    """The S3 server of a local installation.

    Its access keys never appear on a command line, where other users could read them.
    """

    name = "s3"

    @property
    def access_key(self) -> str:
        return self.state.secret("s3_access_key")

    @property
    def secret_key(self) -> str:
        return self.state.secret("s3_secret_key")

    def environment(self) -> dict[str, str]:
        return {
            "RUNLANE_S3_ENDPOINT": f"http://{LOOPBACK}:{self.state.port('s3')}",
            "RUNLANE_S3_ACCESS_KEY": self.access_key,
            "RUNLANE_S3_SECRET_KEY": self.secret_key,
        }

    async def prepare(self) -> None:
        await super().prepare()
        (self.folder / "data").mkdir(mode=0o700, exist_ok=True)

    async def provision(self) -> None:
        await asyncio.to_thread(self._make_buckets)

    async def _ready(self) -> None:
        await check_listening(self.state.port("s3"))
        try:
            await asyncio.to_thread(self._list_buckets)
        except (MinioException, urllib3.exceptions.HTTPError, OSError) as error:
            raise errors.Unavailable(f"The S3 server is not ready: {error}") from error

    @contextmanager
    def _connect(self) -> Iterator[Minio]:
        with urllib3.PoolManager(timeout=PROBE_TIMEOUT_S, retries=False) as pool:
            yield Minio(
                f"{LOOPBACK}:{self.state.port('s3')}",
                access_key=self.access_key,
                secret_key=self.secret_key,
                secure=False,
                http_client=pool,
            )

    def _list_buckets(self) -> None:
        with self._connect() as client:
            client.list_buckets()

    def _make_buckets(self) -> None:
        with self._connect() as client:
            for bucket in BUCKETS:
                if not client.bucket_exists(bucket):
                    client.make_bucket(bucket)


class NanioStore(ObjectStore):
    """The nanio S3 server, which keeps one file per object, using fsync and atomic renames."""

    port_names = ("s3",)

    def spec(self) -> ProcessSpec:
        address = ("--host", LOOPBACK, "--port", str(self.state.port("s3")))
        options = ("--data-dir", str(self.folder / "data"), "--no-access-log", "--log-level", "warning")
        env = self._process_env()
        env["NANIO_ACCESS_KEY"] = self.access_key
        env["NANIO_SECRET_KEY"] = self.secret_key
        argv = python_argv(NANIO, "serve", *address, *options)
        return ProcessSpec(self.name, argv, env, ready=self._ready, before_start=self._remove_partial_uploads)

    def _remove_partial_uploads(self) -> None:
        """Delete partial uploads left by a crash, which the server would otherwise list as objects."""
        for path in (self.folder / "data").rglob(_PARTIAL_UPLOAD_GLOB):
            path.unlink()
