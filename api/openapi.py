"""Additions to the generated OpenAPI document: tags, and the error responses that all routes share."""

from typing import Any, Final

from fastapi import FastAPI

from api.dependencies import PLATFORM_ROOT, SECURITY_SCHEME
from api.problems import MEDIA_TYPE, Responses
from runlane.workspaces.api_keys import Permission

DESCRIPTION: Final = """\
Runlane is a self-hosted engine for durable Python workflows and background tasks, built on Temporal.
It includes an attack-surface scanner.

Send an API key as `Authorization: Bearer rl_…`. Paths under `/v1/platform` need a platform key; all others
act on the key's workspace. Errors are RFC 9457 problem documents with a stable `code`.
"""

TAGS: Final = {
    "targets": "Domains, addresses and address ranges to scan.",
    "networks": "Internal networks that only their own workers can reach.",
    "sources": "DNS providers, AWS accounts and files that list your hosts.",
    "projects": "Sets of hosts selected by rules.",
    "definitions": "Saved scan definitions.",
    "connectors": "Your own scan tools: container images and local commands.",
    "secrets": "Encrypted, write-only values for scan tools.",
    "runs": "Start, inspect and control runs and their steps.",
    "jobs": "Inspect, cancel and rerun jobs, individually or in bulk operations.",
    "schedules": "Start runs on a cron expression or an interval.",
    "pauses": "Temporarily stop dispatching jobs.",
    "rate-limits": "Limits on the packets or requests per second that scans send.",
    "exclusions": "Domains, hosts, networks and ports that must never be scanned.",
    "declarations": "The ports and sites that are meant to be public.",
    "blackouts": "Time windows in which scanning is not allowed.",
    "workers": "Inspect, drain and revoke scan workers.",
    "inventory": "Hosts, services, URLs, findings and screenshots found by runs.",
    "advisories": "Advisories, their reconciled facts, and the services that they affect.",
    "statistics": "Time series and summaries for workspaces and targets.",
    "events": "The event log, its lanes and their dead letters.",
    "notifications": "The caller's inbox, notification rules and mutes.",
    "integrations": "Deliver events to external systems.",
    "work items": "Enqueue, inspect, retry and cancel background work.",
    "workspaces": "The tenants of the installation.",
    "members": "The people who use the console, their invitations, sessions and permission groups.",
    "health": "Liveness, readiness and metrics.",
}

_ERRORS: Final = {
    "400": ("BadRequest", "The request body is not valid JSON."),
    "401": ("Unauthenticated", "The API key is missing, unknown, expired or revoked."),
    "403": ("Forbidden", "The API key does not have the required permission."),
    "404": ("NotFound", "A resource named in the request does not exist in this workspace."),
    "409": ("Conflict", "The request conflicts with the resource's state or with a request in progress."),
    "412": ("PreconditionFailed", "The resource has changed since the version in `If-Match`."),
    "413": ("ContentTooLarge", "The request body exceeds the size limit."),
    "422": ("ValidationFailed", "A parameter or body field is invalid; see `fields`."),
    "428": ("PreconditionRequired", "The `If-Match` header is missing."),
    "429": ("RateLimited", "Too many requests; repeat the request after `Retry-After` seconds."),
    "503": ("Unavailable", "The service is temporarily unavailable; see the `Retry-After` header."),
}

_PROBLEM: Final = {
    "type": "object",
    "title": "Problem",
    "description": "An error in the format of RFC 9457.",
    "required": ["type", "title", "status", "detail", "code", "request_id"],
    "properties": {
        "type": {"type": "string"},
        "title": {"type": "string"},
        "status": {"type": "integer"},
        "detail": {"type": "string", "description": "Human-readable explanation."},
        "code": {"type": "string", "description": "Stable, machine-readable error code."},
        "request_id": {"type": "string", "description": "Identifies the request in the server's log."},
        "fields": {
            "type": "object",
            "description": "Validation errors by field path.",
            "additionalProperties": {"type": "string"},
        },
    },
}


def binary_response(*media_types: str, is_object: bool = True) -> Responses:
    """Build the OpenAPI response declaration of a route that returns a file of one of these media types.

    `application/octet-stream` is always listed too, because client generators skip types that they do not
    know. A JSON file holds an object, or any value if `is_object` is false.
    """
    binary = {"type": "string", "format": "binary"}
    document = {"type": "object"} if is_object else {}
    content = {
        media_type: {"schema": document if media_type.endswith(("/json", "+json")) else binary}
        for media_type in (*media_types, "application/octet-stream")
    }
    return {200: {"content": content}}


def install(app: FastAPI) -> None:
    """Make `app.openapi()` add tags and the shared error responses to FastAPI's OpenAPI document."""
    generate = app.openapi

    def extended() -> dict[str, Any]:
        document = generate()  # cached by FastAPI
        if "responses" not in document["components"]:
            _extend(document)
        return document

    app.openapi = extended  # type: ignore[method-assign]  # FastAPI's documented extension point


def _extend(document: dict[str, Any]) -> None:
    document["tags"] = [{"name": name, "description": text} for name, text in TAGS.items()]
    content = {MEDIA_TYPE: {"schema": {"$ref": "#/components/schemas/Problem"}}}
    for name, schema in document["components"]["schemas"].items():
        if schema.get("title") == "Page":  # Client generators name their classes after titles.
            schema["title"] = name
    document["components"]["schemas"]["Problem"] = _PROBLEM
    document["components"]["responses"] = {
        name: {"description": text, "content": content} for name, text in _ERRORS.values()
    }
    for path, operations in document["paths"].items():
        if path.startswith("/v1/"):
            for operation in operations.values():
                _reference_errors(operation)
                _describe_permissions(path, operation)


def _reference_errors(operation: dict[str, Any]) -> None:
    statuses = operation["responses"].keys() & _ERRORS.keys()
    if "requestBody" in operation:
        statuses |= {"400", "413"}
    if any(parameter["name"] == "Idempotency-Key" for parameter in operation.get("parameters", ())):
        statuses.add("409")
    for status in sorted(statuses):
        operation["responses"][status] = {"$ref": f"#/components/responses/{_ERRORS[status][0]}"}


def _describe_permissions(path: str, operation: dict[str, Any]) -> None:
    """Append the required API key permissions to an OpenAPI operation's description.

    Swagger UI would not show them otherwise, because it displays permissions only for OAuth.
    """
    (requirement,) = operation["security"]
    # A handler with two paths declares only its workspace permission.
    if path.startswith(PLATFORM_ROOT) and requirement[SECURITY_SCHEME] != [Permission.PLATFORM_METRICS]:
        requirement[SECURITY_SCHEME] = [Permission.PLATFORM_ADMIN.value]
    permissions = ", ".join(f"`{permission}`" for permission in requirement[SECURITY_SCHEME])
    operation["description"] += f"\n\nRequired permission: {permissions}."
