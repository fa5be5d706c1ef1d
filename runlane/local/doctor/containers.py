"""Checks of the container engine that runs connectors."""

from collections.abc import Collection
from typing import Final

from api.health.model import CheckLevel, CheckResult
from runlane.core.errors import Invalid, Unavailable
from runlane.scanning.worker.config import engine_url, parse_digests
from runlane.scanning.worker.containers.engine import ContainerEngine
from runlane.scanning.worker.containers.host import short_digest
from runlane.settings import Settings

_ENGINE: Final = "container engine"
_IMAGES: Final = "connectors"
_DISABLED: Final = "Not in use, because RUNLANE_CONTAINER_ALLOWED_IMAGES is empty."


async def check_containers(settings: Settings) -> list[CheckResult]:
    """Check the container engine's resource limits, the network for scan tools and the allowed images."""
    try:
        allowed = parse_digests(settings.container_allowed_images)
    except Invalid as error:
        return [CheckResult(_IMAGES, CheckLevel.FAIL, f"RUNLANE_CONTAINER_ALLOWED_IMAGES: {error.detail}")]
    try:
        engine = await ContainerEngine.open(engine_url(), 1)
    except Unavailable as error:
        if allowed:
            return [CheckResult(_ENGINE, CheckLevel.WARN, f"Connectors cannot run. {error.detail}")]
        return [CheckResult(_ENGINE, CheckLevel.OK, _DISABLED)]
    try:
        return [await _check_engine(engine), await _check_images(engine, settings, allowed)]
    except (Invalid, Unavailable) as error:
        return [CheckResult(_ENGINE, CheckLevel.WARN, error.detail)]
    finally:
        engine.close()


async def _check_engine(engine: ContainerEngine) -> CheckResult:
    info = await engine.get_info()
    description = f"{info.version} (API {info.api_version}) at {engine.url}"
    if info.unsupported_limits:
        return CheckResult(
            _ENGINE, CheckLevel.WARN, f"{description} cannot limit {', '.join(info.unsupported_limits)}"
        )
    return CheckResult(_ENGINE, CheckLevel.OK, description)


async def _check_images(engine: ContainerEngine, settings: Settings, allowed: Collection[str]) -> CheckResult:
    if not allowed:
        return CheckResult(_IMAGES, CheckLevel.OK, _DISABLED)
    network = settings.container_network
    driver = await engine.network_driver(network)
    if driver == "host":
        detail = f"Network {network!r} uses the host driver. Set RUNLANE_CONTAINER_NETWORK to a bridge."
        return CheckResult(_IMAGES, CheckLevel.FAIL, detail)
    absent = [short_digest(digest) for digest in sorted(allowed) if await engine.find_image(digest) is None]
    if absent:
        # Only a warning: looking up a registry digest needs the repository name from the manifest.
        return CheckResult(_IMAGES, CheckLevel.WARN, f"No local image has these IDs: {', '.join(absent)}.")
    if driver is None:
        detail = f"Network {network!r} does not exist, so connectors that need it cannot run."
        return CheckResult(_IMAGES, CheckLevel.WARN, detail)
    return CheckResult(_IMAGES, CheckLevel.OK, f"{len(allowed)} allowed images, network {network}")
