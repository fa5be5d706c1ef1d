"""The layout of a run's steps as a left-to-right graph. Coordinates are CSS pixels."""

import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from graphlib import TopologicalSorter
from typing import Final
from uuid import UUID

from api.console.components import Block, Link, Mono, Status
from api.console.formatting import duration, elapsed, humanize
from runlane.registry.inspection.queries import Step
from runlane.registry.lifecycle.states import JOBS, JobStatus
from runlane_sdk._engine.step_graph import INVENTORY_SUBJECTS, WORKFLOW_TOOLS, Condition
from runlane_sdk._values.text import shorten

MAX_FITTED_WIDTH: Final = 1_150
"""A graph up to this width shrinks to fit a laptop's screen, and stays readable. A wider one scrolls."""

_MIN_WIDTH: Final = 120
"""Holds the longest common status, so that boxes do not move as a run goes on."""
_MIN_COUNTED_WIDTH: Final = 160
"""Also holds the count of a step's jobs."""
_MAX_CHARS: Final = 28
_NAME_CHAR_WIDTH: Final = 7.9
_CHAR_WIDTH: Final = 7
_PADDING: Final = 20
_HEIGHT: Final = 32
_LINE_HEIGHT: Final = 19
_GAP_X: Final = 24
_GAP_Y: Final = 14


def link_step(run_id: UUID, step_id: str) -> Link:
    return Link(Mono(step_id), f"/runs/{run_id}/steps/{step_id}")


def get_step_status(step: Step) -> Status:
    return Status(step.display_status)


def get_description(step: Step) -> str | None:
    """Return what a task step does. A Python step has the start of its docstring as its `name`."""
    return step.name if step.task and step.name != step.step_id else None


def describe_modifiers(step: Step) -> str:
    """Return a step's modifiers as a text such as "each host, if: always", or "" without any."""
    each = "each" if step.for_each in INVENTORY_SUBJECTS else "each of"
    parts = [f"{each} {step.for_each}"] if step.for_each else []
    if step.is_pivot:
        parts.append("pivot")
    if step.unless:
        parts.append(f"unless {step.unless}")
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
    width: int
    height: int
    is_outline: bool = False
    """Whether it shows a workflow's step, which has no status."""
    repeats: bool = False
    """Whether its result starts the next run."""

    @property
    def name(self) -> str:
        return shorten(self.step.step_id, _MAX_CHARS)

    @property
    def description(self) -> str | None:
        return get_description(self.step)

    @property
    def action(self) -> str:
        """The task or tool, unless that only repeats the step's name."""
        if self.step.workflow:
            return f"calls {self.step.workflow}"
        action = self.step.task or self.step.run
        return "" if action.rpartition(".")[2] == self.step.step_id else action

    @property
    def detail(self) -> str:
        is_control = self.step.tool_id in WORKFLOW_TOOLS and not self.step.task
        action = self.action if self.is_outline or is_control else ""
        return shorten(", ".join(filter(None, [action, self.modifiers])), _MAX_CHARS)

    @property
    def state(self) -> str:
        """The status in words. For a plain success, the symbol and the figure are enough."""
        if self.status.value == "completed" and not self.has_bar and self.progress:
            return self.progress
        return humanize(self.status.value)

    @property
    def has_room(self) -> bool:
        """Whether the `progress` fits beside the `state`."""
        width = len(f"{self.state} {self.progress}") * _CHAR_WIDTH + _PADDING
        return self.state != self.progress and width <= self.width

    @property
    def min_width(self) -> int:
        name = (len(self.name) + (0 if self.is_outline else 2)) * _NAME_CHAR_WIDTH
        is_counted = self.step.for_each or self.step.tool_id not in WORKFLOW_TOOLS
        least = _MIN_COUNTED_WIDTH if is_counted else _MIN_WIDTH
        state = (
            f"{self.state} {self.progress}".strip() if self.step.waits_until or self.has_bar else self.state
        )
        texts = (self.detail, "" if self.is_outline else state)
        width = max(name, *(len(text) * _CHAR_WIDTH for text in texts)) + _PADDING
        return math.ceil(max(width, 0 if self.is_outline else least))

    @property
    def status(self) -> Status:
        return get_step_status(self.step)

    @property
    def link(self) -> Link:
        return link_step(self.run_id, self.step.step_id)

    @property
    def modifiers(self) -> str:
        return ", ".join(
            filter(None, [describe_modifiers(self.step), "then repeats" if self.repeats else ""])
        )

    @property
    def progress(self) -> str:
        """The figure beside the status."""
        step = self.step
        if step.copied_from:
            return "Copied"
        if step.waits_until:
            left = duration(max(0, (step.waits_until - datetime.now(UTC)).total_seconds()))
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

    @property
    def svg_attributes(self) -> dict[str, object]:
        size = {"width": self.width, "height": self.height, "viewBox": f"0 0 {self.width} {self.height}"}
        return {**size, "class": "fitted" if self.width <= MAX_FITTED_WIDTH else None}


def lay_out(
    steps: Sequence[Step], run_id: UUID, repeating_step: str | None = None, *, is_outline: bool = False
) -> Graph:
    """Compute the diagram of a run's steps, placing each step to the right of its dependencies.

    Each column is as wide as its longest text needs.
    """
    by_id = {step.step_id: step for step in steps}
    unplaced = {
        key: Node(run_id, step, 0, 0, 0, 0, is_outline, key == repeating_step) for key, step in by_id.items()
    }
    has_detail = any(node.detail for node in unplaced.values())
    height = _HEIGHT + _LINE_HEIGHT * (has_detail + (not is_outline))
    order = TopologicalSorter({step.step_id: step.needs for step in steps}).static_order()
    needed = {need for step in steps for need in step.needs}
    undos = {step.step_id for step in steps if step.condition is Condition.UNDO} - needed
    nodes: dict[str, Node] = {}
    column_of: dict[str, int] = {}
    columns: defaultdict[int, list[Node]] = defaultdict(list)
    for step_id in sorted(order, key=lambda each: each in undos):  # Undos stay out of the main row.
        needs = by_id[step_id].needs
        column = column_of[step_id] = max((column_of[need] + 1 for need in needs), default=0)
        y = min((nodes[need].y for need in needs), default=1)
        occupied = {node.y for node in columns[column]}
        while y in occupied:
            y += height + _GAP_Y
        nodes[step_id] = replace(unplaced[step_id], y=y, height=height)
        columns[column].append(nodes[step_id])
    x = 1
    for _, members in sorted(columns.items()):
        width = max(node.min_width for node in members)
        nodes |= {node.step.step_id: replace(node, x=x, width=width) for node in members}
        x += width + _GAP_X
    edges = [_route_edge(nodes[need], node) for node in nodes.values() for need in node.step.needs]
    bottom = max((node.y for node in nodes.values()), default=0) + height + _GAP_Y
    return Graph(list(nodes.values()), edges, max(x - _GAP_X, 0) + 1, bottom)


def _route_edge(source: Node, target: Node) -> str:
    def curve(drop: int) -> str:
        return f"c{_GAP_X // 2} 0 {_GAP_X // 2} {drop} {_GAP_X} {drop}"

    start, drop = f"M{source.x + source.width} {source.y + source.height // 2}", target.y - source.y
    if target.x - source.x == source.width + _GAP_X:
        return start + curve(drop)
    # A longer edge runs between two rows, so that it passes behind no node.
    detour = (source.height + _GAP_Y) // 2
    return f"{start}{curve(detour)}H{target.x - _GAP_X}{curve(drop - detour)}"
