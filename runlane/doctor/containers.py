"""Checks of the container engine that runs connectors."""

from collections.abc import Collection
from typing import Final

from runlane.core.errors import Invalid, Unavailable
from runlane.doctor.results import Check, Level
from runlane.scanner.config import read_digests
from runlane.scanner.containers.engine import Engine
from runlane.scanner.containers.host import short
from runlane.settings import Settings

_ENGINE: Final = "container engine"
_IMAGES: Final = "connectors"
_DISABLED: Final = "Not in use, because RUNLANE_CONTAINER_ALLOWED_IMAGES is empty."


async def check_containers(settings: Settings) -> list[Check]:
    """Check the engine's resource limits, the connector network and the allowed images."""
    try:
        allowed = read_digests(settings.container_allowed_images)
    except Invalid as error:
        return [Check(_IMAGES, Level.FAIL, f"RUNLANE_CONTAINER_ALLOWED_IMAGES: {error.detail}")]
    try:
        engine = await Engine.open(settings.engine_url, 1)
    except Unavailable as error:
        if allowed:
            return [Check(_ENGINE, Level.WARN, f"Connectors cannot run. {error.detail}")]
        return [Check(_ENGINE, Level.OK, _DISABLED)]
    try:
        return [await _engine(engine, settings.engine_url), await _images(engine, settings, allowed)]
    except (Invalid, Unavailable) as error:
        return [Check(_ENGINE, Level.WARN, error.detail)]
    finally:
        engine.close()


async def _engine(engine: Engine, url: str) -> Check:
    facts = await engine.facts()
    named = f"{facts.version} (API {facts.api_version}) at {url}"
    if facts.lacks:
        return Check(_ENGINE, Level.WARN, f"{named} cannot limit {', '.join(facts.lacks)}")
    return Check(_ENGINE, Level.OK, named)


async def _images(engine: Engine, settings: Settings, allowed: Collection[str]) -> Check:
    if not allowed:
        return Check(_IMAGES, Level.OK, _DISABLED)
    network = settings.container_network
    driver = await engine.network_driver(network)
    if driver == "host":
        detail = f"Network {network!r} uses the host driver. Set RUNLANE_CONTAINER_NETWORK to a bridge."
        return Check(_IMAGES, Level.FAIL, detail)
    absent = [short(digest) for digest in sorted(allowed) if await engine.image(digest) is None]
    if absent and not settings.container_pull_images:
        # Only a warning: looking up a registry digest needs the repository name from the manifest.
        return Check(_IMAGES, Level.WARN, f"No local image has these IDs: {', '.join(absent)}.")
    if driver is None:
        detail = f"Network {network!r} does not exist, so connectors that need it cannot run."
        return Check(_IMAGES, Level.WARN, detail)
    return Check(_IMAGES, Level.OK, f"{len(allowed)} allowed images, network {network}")
