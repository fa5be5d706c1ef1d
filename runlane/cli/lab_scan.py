"""Scan the lab through the API, and read the results to check them."""

from runlane.cli.client import ApiClient, Json, get_field
from runlane.local.lab.manifest import (
    Inventory,
    LabManifest,
    finding_key,
    host_key,
    screenshot_key,
    service_key,
    url_key,
    web_key,
)
from runlane.registry.definitions.builtin import BUILTIN

DEFINITION = "builtin_only"


def has_browser(client: ApiClient) -> bool:
    """Return whether any scan worker can take screenshots."""
    return any(
        "browser" in get_field(worker, "toolsets", list[str]) for worker in client.items("/v1/workers")
    )


def scan_options(manifest: LabManifest, resolver: str) -> Json:
    """Return the options, by step, with which a scan finds exactly what `manifest` lists."""
    return {
        "*": {"resolver": resolver, "allow": list(manifest.networks)},
        "ports": {"ports": manifest.port_list},
        "findings": {"default_logins": True},
        "service_checks": {"skip": ["tls-untrusted"]},  # The lab's authority is new at each start.
    }


def start_scan(client: ApiClient, manifest: LabManifest, resolver: str, *, name: str = "demo") -> str:
    """Start a run of the lab's domain and return the run ID.

    The run includes a screenshot step if the expected results (`manifest`) include screenshots.
    """
    body: Json = {
        "definition": _with_screenshots() if manifest.screenshots else DEFINITION,
        "scope": {"targets": [target_id(client, manifest)]},
        "name": name,
        "config": scan_options(manifest, resolver),
    }
    return str(client.post("/v1/runs", body, idempotent=True)["run_id"])


def target_id(client: ApiClient, manifest: LabManifest) -> str:
    """Return the ID of the target for the lab's domain, creating it if necessary."""
    known = list(client.items("/v1/targets", {"value": manifest.target}))
    target = known[0] if known else client.post("/v1/targets", {"value": manifest.target})
    return str(target["id"])


def read_inventory(client: ApiClient, manifest: LabManifest) -> Inventory:
    """Fetch everything that scans have found on the lab."""
    query = {"target": target_id(client, manifest)}
    inventory = Inventory()
    for row in client.items("/v1/hosts", query):
        inventory.hosts.add(host_key(str(row["value"])))
    for service in client.items("/v1/services", query | {"per_host": "true"}):
        port = get_field(service, "port", int)
        inventory.services.add(service_key(str(service["host"]), port, str(service["protocol"])))
        if service["url"] is not None:
            inventory.web.add(web_key(str(service["url"]), get_field(service, "status", int)))
    for url in client.items("/v1/urls", query):
        inventory.urls.add(url_key(str(url["url"])))
    for finding in client.items("/v1/findings", {**query, "kind": "finding"}):
        inventory.findings.add(finding_key(str(finding["check_id"]), str(finding["location"])))
    if manifest.screenshots:
        for screenshot in client.items("/v1/screenshots", query):
            inventory.screenshots.add(screenshot_key(str(screenshot["url"])))
    return inventory


def _with_screenshots() -> Json:
    definition = BUILTIN[DEFINITION].as_json()
    # A browser can time out on a busy machine, which must not fail the run.
    step = {"name": "Screenshots", "run": "screenshot", "needs": ["http"], "tolerance": "100%"}
    return {**definition, "jobs": {**get_field(definition, "jobs", Json), "screenshots": step}}
