"""The run keys that workflows with tasks reserve.

Whoever holds a key blocks the other runs that need it. So using the key of a workflow with tasks takes the
same permission as changing that workflow.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final
from uuid import UUID

from runlane.core.errors import Forbidden
from runlane.db.connection import Connection
from runlane.registry.definitions.model import Definition
from runlane.workspaces.api_keys import Permission
from runlane_sdk._engine.definitions.parser import list_task_steps


@dataclass(frozen=True, slots=True)
class KeyUse:
    """A saved definition or a schedule whose runs have a key."""

    owner: str
    """Such as `definition 'deploy'`."""
    definition_id: UUID | None
    has_tasks: bool


_USES: Final = """
SELECT 'definition' AS kind, name, id AS definition_id, body, NULL AS key FROM workflow_definitions
WHERE workspace_id = $1 AND deleted_at IS NULL AND body ? 'key'
UNION ALL
SELECT 'schedule', s.name, d.id,
  CASE WHEN jsonb_typeof(s.run -> 'definition') = 'object'
       THEN s.run -> 'definition' ELSE coalesce(d.body, '{}') END, s.run ->> 'key'
FROM schedules s LEFT JOIN workflow_definitions d
  ON d.workspace_id = $1 AND d.deleted_at IS NULL AND d.name = s.run ->> 'definition'
WHERE s.workspace_id = $1 AND s.deleted_at IS NULL
  AND coalesce(s.run ->> 'key', s.run -> 'definition' ->> 'key') IS NOT NULL
ORDER BY 1, 2
"""


@dataclass(frozen=True, slots=True)
class _Keys:
    """One key or, for a key that is made from an input, all that begin with `text`."""

    text: str
    is_prefix: bool = False

    def includes(self, other: _Keys) -> bool:
        return other.text.startswith(self.text) if self.is_prefix else other == self


def _get_keys(body: Mapping[str, Any], key: str | None) -> _Keys:
    chosen = key or body["key"]
    return _Keys(chosen) if isinstance(chosen, str) else _Keys(f"{body['name']}/", is_prefix=True)


async def find_key_uses(
    conn: Connection, workspace_id: UUID, definition: Definition, key: str | None = None
) -> list[KeyUse]:
    """List the definitions and schedules whose runs can have `key`, or else the key of `definition`."""
    if not (key or definition.key):
        return []
    own = _get_keys(definition.as_json(), key)
    uses = []
    for kind, name, definition_id, body, given_key in await conn.fetch(_USES, workspace_id):
        theirs = _get_keys(body, given_key)
        if own.includes(theirs) or theirs.includes(own):
            uses.append(KeyUse(f"{kind} '{name}'", definition_id, bool(list_task_steps(body))))
    return uses


async def check_key_permission(
    conn: Connection,
    workspace_id: UUID,
    definition: Definition,
    key: str | None = None,
    *,
    definition_id: UUID | None = None,
    may_enqueue: bool,
) -> None:
    """Raise `run.key_reserved` if a caller who may not change tasks would block a workflow with tasks.

    `key` is the one that the caller has chosen, and `definition_id` identifies a saved `definition`.
    """
    is_authors_choice = definition.key and any(step.runs_code for step in definition.steps)
    if may_enqueue or is_authors_choice:
        return
    for use in await find_key_uses(conn, workspace_id, definition, key):
        is_same_workflow = definition_id is not None and use.definition_id == definition_id
        if use.has_tasks and not is_same_workflow:
            detail = (
                f"The key {_get_keys(definition.as_json(), key).text!r} would block the {use.owner}, which "
                f"has tasks. Choose another key, or ask for the permission '{Permission.WORK_ITEMS_WRITE}'."
            )
            raise Forbidden(detail, code="run.key_reserved")
