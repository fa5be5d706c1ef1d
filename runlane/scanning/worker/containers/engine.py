"""An async wrapper for the Docker SDK, which runs the SDK's blocking calls in a dedicated thread pool.

Unlike with the plain SDK, containers do not inherit the host's proxy settings, and missing images are not
pulled automatically.
"""

import asyncio
import socket
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Final, Self

import docker
from docker.errors import APIError, DockerException, ImageNotFound
from docker.errors import NotFound as DockerNotFound
from docker.utils import kwargs_from_env
from requests.adapters import BaseAdapter
from requests.exceptions import RequestException

from runlane.core.errors import Invalid, NotFound, Unavailable
from runlane.core.tls_adapter import TlsAdapter
from runlane.scanning.worker.containers import MIB, ContainerExit, ContainerImage, ContainerSpec, EngineInfo
from runlane.scanning.worker.containers.attachment import ContainerStreams

_NOBODY: Final = 65_534
"""User and group ID of every container, regardless of its image."""

_CALL_TIMEOUT_S: Final = 30
"""The timeout of one call to the container engine. Job cancellation does not wait for calls in progress."""

_SHARED_MEMORY_BYTES: Final = 8 * MIB
_CONFLICT: Final = 409
_SERVER_ERROR: Final = 500
_REMOVING: Final = "removing"
_TCP: Final = "tcp://"


def build_create_request(spec: ContainerSpec) -> dict[str, object]:
    """Build the engine's create request for an unprivileged, read-only container."""
    return {
        "Image": spec.image_id,
        "Entrypoint": list(spec.argv[:1]),
        "Cmd": list(spec.argv[1:]),
        "User": f"{_NOBODY}:{_NOBODY}",
        "WorkingDir": "/",
        "Env": ["HOME=/tmp", "TMPDIR=/tmp"],
        "Labels": dict(spec.labels),
        "AttachStdin": spec.has_stdin,
        "AttachStdout": True,
        "AttachStderr": True,
        "OpenStdin": spec.has_stdin,
        "StdinOnce": spec.has_stdin,  # Otherwise the container never sees EOF on stdin.
        "Tty": False,
        "Healthcheck": {"Test": ["NONE"]},
        "HostConfig": {
            "NetworkMode": spec.network,
            "ReadonlyRootfs": True,
            "CapDrop": ["ALL"],
            "SecurityOpt": ["no-new-privileges:true"],
            "Privileged": False,
            "IpcMode": "private",
            "ShmSize": _SHARED_MEMORY_BYTES,
            "Memory": spec.memory_bytes,
            "MemorySwap": spec.memory_bytes,  # Equal to the memory limit, which disables swap.
            "NanoCpus": int(spec.cpus * 1e9),
            "PidsLimit": spec.pids,
            "Tmpfs": _tmpfs(spec.tmpfs_bytes),
            "Ulimits": [{"Name": "core", "Soft": 0, "Hard": 0}],
            "LogConfig": {"Type": "none", "Config": {}},
            "RestartPolicy": {"Name": "no", "MaximumRetryCount": 0},
        },
    }


def _tmpfs(size_bytes: int) -> dict[str, str]:
    if not size_bytes:
        return {}
    # The user must own the mount, because the mode of the image's /tmp overrides the one given here.
    options = f"rw,nosuid,nodev,noexec,size={size_bytes},uid={_NOBODY},gid={_NOBODY},mode=0700"
    return {"/tmp": options}  # noqa: S108  # inside the container


class ContainerEngine:
    """A container engine client. Calls raise `Unavailable` on connection and server errors."""

    def __init__(self, url: str, client: docker.APIClient, pool: ThreadPoolExecutor) -> None:
        self.url = url
        self._client = client
        self._pool = pool

    @classmethod
    async def open(cls, url: str, containers: int) -> Self:
        """Connect to a `unix://` or `tcp://` URL, with capacity for `containers` concurrent containers.

        TCP connections use TLS according to DOCKER_TLS_VERIFY and DOCKER_CERT_PATH.
        """
        threads = 2 * containers + 8  # A reader and a writer per container, plus other calls.
        pool = ThreadPoolExecutor(threads, thread_name_prefix="engine")
        loop = asyncio.get_running_loop()
        try:
            client = await loop.run_in_executor(pool, _connect, url, threads)
        except Unavailable:
            pool.shutdown(wait=False)
            raise
        return cls(url, client, pool)

    def close(self) -> None:
        """Close the connections without waiting for calls in progress."""
        self._pool.shutdown(wait=False)
        self._client.close()

    async def get_info(self) -> EngineInfo:
        info: Mapping[str, object] = await self._call(self._client.info)
        version: Mapping[str, object] = await self._call(self._client.version)
        limits = {"MemoryLimit": "memory", "SwapLimit": "swap", "CpuCfsQuota": "cpus", "PidsLimit": "pids"}
        return EngineInfo(
            name=str(info.get("Name", "")),
            version=str(version.get("Version", "")),
            api_version=str(version.get("ApiVersion", "")),
            unsupported_limits=tuple(limit for key, limit in limits.items() if info.get(key) is False),
        )

    async def find_image(self, reference: str) -> ContainerImage | None:
        """Return the local image with this ID, tag or `repository@digest`, or None. Never pulls it."""
        response = await self._call(_inspect_or_none, self._client.inspect_image, reference)
        if response is None:
            return None
        config = response.get("Config") or {}
        digests = tuple(response.get("RepoDigests") or ())
        return ContainerImage(response["Id"], digests, has_volumes=bool(config.get("Volumes")))

    async def network_driver(self, name: str) -> str | None:
        """Return a network's driver, such as `bridge`, or None if the network does not exist."""
        response = await self._call(_inspect_or_none, self._client.inspect_network, name)
        return str(response["Driver"]) if response is not None else None

    async def create(self, name: str, spec: ContainerSpec) -> None:
        """Create a container without starting it. Raises `Invalid` if the engine rejects it."""
        await self._call(self._client.create_container_from_config, build_create_request(spec), name)

    async def attach(self, name: str, *, has_stdin: bool) -> ContainerStreams:
        """Attach to a container's streams. Call this before `start`, or early output is lost."""
        streams = {"stdin": int(has_stdin), "stdout": 1, "stderr": 1, "stream": 1}
        sdk_socket = await self._call(self._client.attach_socket, name, streams)
        return ContainerStreams(sdk_socket, self._pool)

    async def start(self, name: str) -> None:
        """Start a container. Raises `Invalid` if its entry point cannot be executed."""
        await self._call(self._client.start, name)

    async def wait(self, name: str, timeout_s: float) -> ContainerExit | None:
        """Wait for a container to exit. Return None on timeout.

        Raises:
            NotFound: The container was removed externally.
        """
        return await self._call(_wait_for_exit, self._client, name, timeout_s)

    async def remove(self, name: str) -> None:
        """Kill and remove a container and its volumes. Idempotent."""
        await self._call(_remove, self._client, name)

    async def list_by_labels(self, labels: Mapping[str, str]) -> list[str]:
        """Return the IDs of running and stopped containers that have all the given labels."""
        filters = [f"{name}={value}" for name, value in labels.items()]
        response = await self._call(self._client.containers, all=True, filters={"label": filters})
        return [str(container["Id"]) for container in response]

    async def _call[T](self, call: Callable[..., T], *args: object, **kwargs: object) -> T:
        def translated() -> T:
            with _translate_errors():
                return call(*args, **kwargs)

        return await asyncio.get_running_loop().run_in_executor(self._pool, translated)


@contextmanager
def _translate_errors() -> Iterator[None]:
    try:
        yield
    except APIError as error:
        detail = str(error.explanation or error)[:500]
        if error.status_code is not None and error.status_code < _SERVER_ERROR:
            raise Invalid(detail, code="container.refused") from error
        raise Unavailable(f"The container engine returned an error: {detail}") from error
    except (DockerException, RequestException, OSError) as error:
        raise Unavailable(f"The container engine is unreachable: {str(error)[:500]}") from error


class _Client(docker.APIClient):  # type: ignore[misc]  # the SDK has no types
    """A Docker SDK client that ignores environment variables, so they cannot replace its CA certificate."""

    def mount(self, prefix: str, adapter: BaseAdapter) -> None:
        # The constructor already sends a request, so the adapter cannot be replaced afterwards.
        super().mount(prefix, TlsAdapter() if prefix == "https://" else adapter)

    @property
    def trust_env(self) -> bool:
        return False

    @trust_env.setter
    def trust_env(self, value: bool) -> None:
        pass


def _connect(url: str, connections: int) -> docker.APIClient:
    with _translate_errors():
        if url.startswith("unix://"):  # Test the socket first: the SDK leaks one if the connection fails.
            with socket.socket(socket.AF_UNIX) as probe:
                probe.connect(url.removeprefix("unix://"))
        tls = kwargs_from_env().get("tls", False) if url.startswith(_TCP) else False
        return _Client(base_url=url, timeout=_CALL_TIMEOUT_S, max_pool_size=connections, tls=tls)


def _inspect_or_none[T](call: Callable[[str], T], name: str) -> T | None:
    try:
        return call(name)
    except ImageNotFound, DockerNotFound:
        return None


def _wait_for_exit(client: docker.APIClient, name: str, timeout_s: float) -> ContainerExit | None:
    try:
        client.wait(name, timeout=timeout_s)
        state = client.inspect_container(name)["State"]
    except DockerNotFound as error:
        raise NotFound(
            f"Container {name} was removed while the worker was waiting for it to exit."
        ) from error
    except RequestException:
        client.ping()  # Distinguish an unreachable engine from a container that is still running.
        return None
    if state["Running"]:
        return None
    return ContainerExit(int(state["ExitCode"]), is_oom=bool(state["OOMKilled"]))


def _remove(client: docker.APIClient, name: str) -> None:
    try:
        client.remove_container(name, force=True, v=True)
    except DockerNotFound:
        return
    except APIError as error:
        if error.status_code != _CONFLICT or not _is_removed_or_removing(client, name):
            raise


def _is_removed_or_removing(client: docker.APIClient, name: str) -> bool:
    response = _inspect_or_none(client.inspect_container, name)
    return response is None or response["State"]["Status"] == _REMOVING
