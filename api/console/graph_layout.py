"""The layout of a run's steps as a left-to-right graph. Coordinates are CSS pixels."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from graphlib import TopologicalSorter
from typing import Final
from uuid import UUID

from api.console.components import Block, Link, Mono, Status
from api.console.formatting import elapsed
from runlane.registry.inspection.queries import Step
from runlane.registry.lifecycle.states import JOBS, JobStatus
from runlane_sdk.step_graph import INVENTORY_SUBJECTS, WORKFLOW_TOOLS, Condition

NODE_WIDTH: Final = 184
NODE_HEIGHT: Final = 80
_LINE_HEIGHT: Final = 16
_GAP_X: Final = 32
_GAP_Y: Final = 16


def link_step(run_id: UUID, step_id: str) -> Link:
    return Link(Mono(step_id), f"/runs/{run_id}/steps/{step_id}")


def get_step_status(step: Step) -> Status:
    return Status(step.display_status)


def describe_modifiers(step: Step) -> str:
    """Return a step's modifiers as a text such as "each host, if: always", or "" without any."""
    each = "each" if step.for_each in INVENTORY_SUBJECTS else "each of"
    parts = [f"{each} {step.for_each}"] if step.for_each else []
    if step.is_pivot:
        parts.append("pivot")
    if step.condition is not Condition.SUCCESS:
        parts.append(
            f"undoes {step.needs[0]}" if step.condition is Condition.UNDO else f"if: {step.condition}"
        )
    return ", ".join(parts)


@dataclass(frozen=True)
class Node:
    run_id: UUID
    step: Step
    x: int
    y: int
    height: int
    width: int = NODE_WIDTH

    @property
    def status(self) -> Status:
        return get_step_status(self.step)

    @property
    def link(self) -> Link:
        return link_step(self.run_id, self.step.step_id)

    @property
    def modifiers(self) -> str:
        return describe_modifiers(self.step)

    @property
    def progress(self) -> str:
        """The figure beside the status."""
        step = self.step
        if step.copied_from:
            return "Copied"
        if step.waits_until:
            left = elapsed(datetime.now(UTC), step.waits_until)
            texts = {"retrying": f"in {left}", "snoozed": f"in {left}", "waiting": f"{left} left"}
            return texts.get(step.display_status, "")
        if not self.has_bar:
            return elapsed(step.opened_at, step.closed_at) or ""
        if self.status.value in ("failed", "partly_failed"):
            return f"{step.jobs.get(JobStatus.FAILED, 0):,} of {self.total:,}"
        done = step.jobs.get(JobStatus.COMPLETED, 0)
        return f"{done}/{self.total} done" if done < self.total else f"{done}/{self.total}"

    @property
    def has_bar(self) -> bool:
        return bool(self.total and (self.step.for_each or self.step.tool_id not in WORKFLOW_TOOLS))

    @property
    def total(self) -> int:
        return sum(self.step.jobs.values())

    @property
    def finished(self) -> int:
        return sum(count for status, count in self.step.jobs.items() if status in JOBS.terminal)


@dataclass(frozen=True)
class Graph(Block):
    """A diagram of a run's steps: nodes in dependency order, and edges as SVG paths.

    On narrow screens the nodes are shown as a list.
    """

    nodes: Sequence[Node]
    edges: Sequence[str]
    width: int
    height: int
    selected: str | None = None


def lay_out(steps: Sequence[Step], run_id: UUID) -> Graph:
    """Compute the diagram of a run's steps, placing each step to the right of its dependencies."""
    by_id = {step.step_id: step for step in steps}
    nodes: dict[str, Node] = {}
    occupied: defaultdict[int, set[int]] = defaultdict(set)
    edges = []
    node_height = NODE_HEIGHT + (_LINE_HEIGHT if any(map(describe_modifiers, steps)) else 0)
    order = TopologicalSorter({step.step_id: step.needs for step in steps}).static_order()
    needed = {need for step in steps for need in step.needs}
    undos = {step.step_id for step in steps if step.condition is Condition.UNDO} - needed
    for step_id in sorted(order, key=lambda each: each in undos):  # Undos stay out of the main row.
        needs = [nodes[name] for name in by_id[step_id].needs]
        x = max((need.x + NODE_WIDTH + _GAP_X for need in needs), default=1)
        y = min((need.y for need in needs), default=1)
        while y in occupied[x]:
            y += node_height + _GAP_Y
        occupied[x].add(y)
        nodes[step_id] = Node(run_id, by_id[step_id], x, y, node_height)
        edges += [_route_edge(need, nodes[step_id]) for need in needs]
    width = max((node.x for node in nodes.values()), default=0) + NODE_WIDTH + 1
    height = max((node.y for node in nodes.values()), default=0) + node_height + _GAP_Y
    return Graph(list(nodes.values()), edges, width, height)


def _route_edge(source: Node, target: Node) -> str:
    def curve(drop: int) -> str:
        return f"c{_GAP_X // 2} 0 {_GAP_X // 2} {drop} {_GAP_X} {drop}"

    start, drop = f"M{source.x + NODE_WIDTH} {source.y + source.height // 2}", target.y - source.y
    if target.x - source.x == NODE_WIDTH + _GAP_X:
        return start + curve(drop)
    # A longer edge runs between two rows, so that it passes behind no node.
    detour = (source.height + _GAP_Y) // 2
    return f"{start}{curve(detour)}H{target.x - _GAP_X}{curve(drop - detour)}"
