"""The catalog of all event types, as a tree. An event type's path is its name: `EVENT_CATALOG.job.created`.

Names are `<domain>.<action>` or `<domain>.<part>.<action>`, in lowercase and past tense. The branches are
defined in `runlane.bridge.events.leaves`.
Source: event bridge specification, "The contract".
"""

from collections.abc import Iterator, Mapping
from types import MappingProxyType
from typing import Final

from runlane.bridge.events.leaf import EVENT_NAME_PATTERN, Branch, Leaf
from runlane.bridge.events.leaves import (
    administration,
    automation,
    delivery,
    inventory,
    knowledge,
    scanning,
    work,
)
from runlane.bridge.events.payloads.base import Payload
from runlane.bridge.events.policy import AUDIT_ACTIONS, EventPolicy
from runlane.core.errors import UnknownEvent


class _Catalog(Branch):
    workspace: Final = administration.WorkspaceEvents()
    member: Final = administration.MemberEvents()
    permission_group: Final = administration.PermissionGroupEvents()
    api_key: Final = administration.ApiKeyEvents()
    network: Final = administration.NetworkEvents()
    asset_group: Final = administration.AssetGroupEvents()
    tool: Final = administration.ToolEvents()
    operator: Final = administration.OperatorEvents()
    report: Final = administration.ReportEvents()
    audit: Final = administration.AuditEvents()
    health: Final = administration.HealthEvents()
    target: Final = inventory.TargetEvents()
    asset: Final = inventory.AssetEvents()
    vulnerability: Final = inventory.VulnerabilityEvents()
    scan: Final = scanning.ScanEvents()
    job: Final = scanning.JobEvents()
    worker: Final = scanning.WorkerEvents()
    workflow: Final = automation.WorkflowEvents()
    project: Final = automation.ProjectEvents()
    statistic: Final = automation.StatisticEvents()
    work_item: Final = work.WorkItemEvents()
    application: Final = work.ApplicationEvents()
    advisory: Final = knowledge.AdvisoryEvents()
    notification: Final = delivery.NotificationEvents()
    integration: Final = delivery.IntegrationEvents()
    dead_letter: Final = delivery.DeadLetterEvents()


EVENT_CATALOG: Final = _Catalog()
"""All event types. Producers use its attributes instead of strings, so a typo is a type error."""


def _walk(node: object, path: tuple[str, ...]) -> Iterator[tuple[str, Leaf[Payload]]]:
    for name, child in vars(type(node)).items():
        if isinstance(child, Leaf):
            yield ".".join((*path, name)), child
        elif not name.startswith("__"):
            yield from _walk(child, (*path, name))


def collect_leaves(root: object) -> Mapping[str, Leaf[Payload]]:
    """Return all event types in the event catalog's tree, keyed by name, after validating them.

    Raises:
        UnknownEvent: An event type's name is invalid or differs from its path in the tree, or `AUDIT_ACTIONS`
            does not list exactly the types that are stored in the audit log.
    """
    leaves: dict[str, Leaf[Payload]] = {}
    for path, leaf in _walk(root, ()):
        if leaf.name != path or not EVENT_NAME_PATTERN.fullmatch(path):
            raise UnknownEvent(
                f"Event type '{leaf.name}' is declared as EVENT_CATALOG.{path}. Its name must equal that "
                "attribute path and have two or three lowercase parts."
            )
        leaves[path] = leaf
    persisted = {name for name, leaf in leaves.items() if leaf.policy.persist}
    if mismatched := persisted ^ AUDIT_ACTIONS:
        raise UnknownEvent(
            "AUDIT_ACTIONS must list exactly the event types whose policy sets `persist`. Add or remove "
            f"these types: {', '.join(sorted(mismatched))}."
        )
    return MappingProxyType(leaves)


LEAVES: Final = collect_leaves(EVENT_CATALOG)
EVENT_POLICY: Final[Mapping[str, EventPolicy]] = MappingProxyType(
    {name: leaf.policy for name, leaf in LEAVES.items()}
)


def find_leaf(name: str) -> Leaf[Payload] | None:
    return LEAVES.get(name)


def require_publishable(name: str) -> None:
    """Raise `UnknownEvent` if the event type is not in the catalog."""
    if name not in LEAVES:
        raise UnknownEvent(f"Event type {name!r} is not in the catalog.")
