"""The building blocks of web console pages, such as tables, links and charts.

Each class is rendered by the macro of the same name in `components.html`. URL paths are relative to the
console's root. If the user lacks permission to open a path, links to that path are shown as plain text and
buttons for it are hidden. A table cell may hold text, a number, a time, None, an instance of a cell class
such as `Link`, or a list of those.
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from datetime import datetime
from operator import attrgetter
from typing import Any, Literal

from markupsafe import Markup
from pydantic import BaseModel

type Tone = Literal["idle", "busy", "good", "warn", "bad", "off", "undone"]

_STATUSES: dict[Tone, str] = {
    "busy": "queued waiting running in_progress redrive_requested unread new processing syncing snoozed",
    "good": "completed done online ok active resolved delivered redriven ran passed agreed current ingested "
    "synced loaded checked no_findings recovered intended",
    "warn": "paused draining lagging timed_out lost missed blocking retry stale returned disputed open "
    "reopened unlisted dangling expiring unreachable moved needs_approval partly_checked partly_failed "
    "no_response retrying warning undo_held cannot_tell",
    "bad": "failed failing down fatal tool_failed merge_failed offline blocked confirmed affected overdue "
    "expired exploited outdated wrong_clock undo_owed outcome_unknown port_not_allowed login_missing",
    "undone": "undone",
    "off": "settled cancelled skipped revoked disabled false_positive gone closed deleted excluded released",
}
_TONES = {status: tone for tone, statuses in _STATUSES.items() for status in statuses.split()}
_SYMBOLS = {
    "idle": "○",
    "busy": "◐",
    "good": "✓",
    "warn": "!",
    "bad": "✕",
    "off": "–",
    "open": "●",
    "confirmed": "◆",
    "affected": "▲",
    "exploited": "▲",
    "disputed": "?",
    "overdue": "!",
    "new": "+",
    "moved": "→",
    "undone": "↩",
    "retrying": "↻",
    "unread": "★",
    "excluded": "⊘",
    "not_scanned": "?",
    "no_full_scan": "?",
    "no_address": "–",
    "false_positive": "≠",
}
"""A status has its own symbol, or else that of its tone."""

MIN_LONG_TABLE_ROWS = 10
SEVERITIES = ("critical", "high", "medium", "low", "info")


@dataclass(frozen=True)
class Link:
    """A table cell that links to a console page."""

    text: object
    path: str


@dataclass(frozen=True)
class ExternalLink:
    """A table cell that links to another site. Anything but an HTTP(S) URL is shown as text."""

    url: str
    text: str = ""


@dataclass(frozen=True)
class Status:
    """A table cell that shows a status as a symbol, a word and a color."""

    value: str

    @property
    def tone(self) -> Tone:
        return _TONES.get(self.value, "idle")

    @property
    def symbol(self) -> str:
        return _SYMBOLS.get(self.value) or _SYMBOLS[self.tone]


@dataclass(frozen=True)
class Toned:
    """A table cell whose text has the color of a state, such as "3 days late"."""

    text: str
    tone: Tone


@dataclass(frozen=True)
class Severity:
    """A table cell that shows a severity from `info` to `critical`."""

    value: str


@dataclass(frozen=True)
class SeverityCounts:
    """A table cell with the number of findings of each severity. Each links to `path` with that severity."""

    counts: Mapping[str, int]
    path: str
    check: str | None = None
    """A `CheckState` or a target's `no_full_scan`. Only `checked` makes a lack of findings look clean."""

    @property
    def status(self) -> Status | None:
        if self.check == "checked":
            return None if any(self.counts.values()) else Status("no_findings")
        return Status(self.check) if self.check else None


@dataclass(frozen=True)
class Chips:
    """A table cell with short labels, such as tags or ports."""

    items: Sequence[object]


@dataclass(frozen=True)
class Lines:
    """A table cell with a smaller second line."""

    main: object
    note: object


@dataclass(frozen=True)
class Prose:
    """A table cell with a sentence, in smaller type."""

    text: str


@dataclass(frozen=True)
class Branch:
    """A table cell that is indented to its depth in a tree. A root has the depth 0."""

    content: object
    depth: int


@dataclass(frozen=True)
class Pairs:
    """A table cell with one line for each label and its value."""

    items: Sequence[tuple[object, object]]


@dataclass(frozen=True)
class Image:
    """A table cell with a small picture that opens in full size."""

    path: str
    description: str


@dataclass(frozen=True)
class Mono:
    """A table cell in a monospace font, for an identifier or command."""

    text: object


@dataclass(frozen=True)
class Column:
    """A table column.

    `value` is either the name of the row attribute to show, or a function that takes a row and returns the
    cell's content.
    """

    label: str
    value: str | Callable[[Any], object]
    size: Literal["xxs", "xs", "s", "m", "auto"] = "auto"
    sort: str | None = None
    """The value of the `sort` parameter that puts the column in ascending order."""
    is_ascending_first: bool = False

    def cell(self, row: object) -> object:
        return attrgetter(self.value)(row) if isinstance(self.value, str) else self.value(row)


STATUS = Column("Status", lambda row: Status(row.status), "s")


class Block:
    """A section of a page."""


@dataclass(frozen=True)
class Table(Block):
    """A table on a console page.

    `bulk` lists the URL paths of actions that apply to all checked rows, such as `/work-items/retry`. The
    action receives the ids of those rows in the form field `ids`. `key` names the row attribute that holds
    the id.
    """

    rows: Sequence[Any]
    columns: Sequence[Column]
    _: KW_ONLY
    title: str = ""
    empty: str = ""
    """The text to show without rows. A table that has neither is omitted."""
    more: Link | None = None
    key: str = "id"
    note: str | list[Link] = ""
    buttons: Sequence[str] = ()
    """The URLs of the actions beside the title."""
    bulk: Sequence[str] = ()
    has_export: bool = True
    actions: Callable[[Any], Sequence[str]] | None = None
    wrap: bool = False
    """Whether to show long texts unfolded, and times as dates."""
    anchor: str = ""
    """The fragment of a URL that scrolls to the table."""

    @property
    def is_long(self) -> bool:
        return len(self.rows) >= MIN_LONG_TABLE_ROWS


@dataclass(frozen=True)
class Filters(Block):
    """The filter controls of a list page: one for each query parameter in `names`.

    Unless set, those after the fourth are behind "Add filter". One not in `names` is a removable label.
    """

    model: type[BaseModel]
    names: Sequence[str]
    labels: Mapping[str, str] = field(default_factory=dict)
    _: KW_ONLY
    placeholder: str = ""
    """The hint in the search box, if not the page's title."""
    choices: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    """For each filter whose values the model does not list: labels by value."""
    counts: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    """For each filter with counts: the number of rows by value."""


@dataclass(frozen=True)
class Pager(Block):
    """Pagination links to the first page of a list and to the next page."""

    next: str | None
    parameter: str = "after"


@dataclass(frozen=True)
class StatusCounts(Block):
    """The number of a list's rows in each status, as links that set its filter `status`."""

    counts: Mapping[Status, int]
    bulk: Sequence[str] = ()
    """The URLs of the actions on all matching rows."""


@dataclass(frozen=True)
class SidePanel(Block):
    """A panel that shows the page of a table's row beside the table, with keys to move and to act.

    A row's page is at `path`, followed by the row's key.
    """

    title: str
    path: str
    decisions: Mapping[str, Link]
    """Actions by shortcut key. They get the row's key as `ids`, and the panel then moves to the next row."""
    keys: Mapping[str, str]
    """Shortcut keys of the page's own actions, by the last segment of their paths."""


@dataclass(frozen=True)
class Facts(Block):
    """A page section that lists labeled values, such as "Status: running". Empty values are omitted."""

    cells: Mapping[str, object]
    title: str = "Details"


@dataclass(frozen=True)
class Text(Block):
    """A block of prose, or of preformatted text with a copy button.

    Non-string values are shown as JSON, and backticks in prose mark code. An empty block is left out.
    """

    title: str
    value: object
    is_prose: bool = False
    is_folded: bool = False


@dataclass(frozen=True)
class Log(Block):
    """A whole log or traceback, scrolled to its end. An empty one is left out."""

    title: str
    text: str | None
    download: str | None = None
    is_folded: bool = False


@dataclass(frozen=True)
class Heading(Block):
    """The top of a step, or of one of its elements: its name, status, sentence and actions."""

    title: str
    status: Status
    text: str | None
    notes: Sequence[object] = ()
    actions: Sequence[str | None] = ()
    description: str | None = None


@dataclass(frozen=True)
class ElementList(Block):
    """The first of a step's `matched` elements, as links that select one, with a search box.

    `path` is that of the step's page, and `jobs` are instances of `StepJob`.
    """

    path: str
    jobs: Sequence[Any]
    matched: int
    selected_id: object
    more: Link

    @property
    def rows(self) -> list[tuple[Any, Status]]:
        return [(job, Status(job.display_status)) for job in self.jobs]


@dataclass(frozen=True)
class Timeline(Block):
    """A page section that lists what happened: the time, the actor if any, a summary and a comment."""

    entries: Sequence[tuple[datetime, str | None, str, str | None]]


@dataclass(frozen=True)
class QrCode(Block):
    text: str
    caption: str

    @property
    def svg(self) -> Markup:
        import segno

        image = segno.make_qr(self.text).svg_inline(scale=3, light="#fff", title="QR code")
        return Markup(image)  # noqa: S704  # The text appears only as squares.


@dataclass(frozen=True)
class Notice(Block):
    text: object
    tone: Tone = "idle"


@dataclass(frozen=True)
class Alerts(Block):
    """A compact list of problems that need attention."""

    problems: Sequence[tuple[Status, Link]]
    title: str = "Needs attention"


@dataclass(frozen=True)
class Stat:
    label: object
    value: int | str
    path: str
    note: object = None


@dataclass(frozen=True)
class Stats(Block):
    stats: Sequence[Stat]


@dataclass(frozen=True)
class Chart(Block):
    """A bar chart with one labeled bar per point, stacked by severity. A single bar or none is omitted."""

    title: str
    points: Mapping[str, Mapping[str, int]]
    note: str
    shared_peak: int = 0
    """The highest value of the charts that this one is compared with."""

    @property
    def severities(self) -> list[str]:
        return [name for name in SEVERITIES if any(each[name] for each in self.points.values())]

    @property
    def top(self) -> int:
        return round_axis(max(self.shared_peak, 0, *(sum(each.values()) for each in self.points.values())))


def round_axis(peak: int) -> int:
    """Return the end of a y axis that reaches `peak`: a round number whose half is whole."""
    half = math.ceil(max(peak, 1) / 2)
    step: int = 10 ** (len(str(half)) - 1) // 2 or 1
    return 2 * step * math.ceil(half / step)


class WorkflowPrompt(Block):
    """An invitation to run a first workflow."""


class ScanPrompt(Block):
    """A form that asks only what to scan."""


@dataclass(frozen=True)
class Row(Block):
    """A layout that places page sections side by side."""

    blocks: Sequence[Block]


@dataclass(frozen=True)
class Split(Block):
    """A layout with a wide and a narrow column. On a small screen, the first of `side` leads."""

    main: Sequence[Block | None]
    side: Sequence[Block | None]


@dataclass(frozen=True)
class Thumbnail:
    path: str
    caption: Link
    taken_at: datetime


@dataclass(frozen=True)
class Gallery(Block):
    thumbnails: Sequence[Thumbnail]
    empty: str = ""


@dataclass(frozen=True)
class Output(Block):
    """A page section that shows a job's live output. `path` is the URL of the output stream."""

    path: str


@dataclass(frozen=True)
class View:
    """The content of a console page.

    `actions` lists the URL paths of the page's actions, which take their labels from their routes. One is a
    button, as is a secondary one, and the others are in a menu. The last of the `tabs` that match is current,
    and a single tab is not shown.
    """

    title: str
    blocks: Sequence[Block | None]
    _: KW_ONLY
    badges: Sequence[object] = ()
    actions: Sequence[str | None] = ()
    tabs: Sequence[Link] = ()
    is_live: bool = True


def id_link(collection: str, resource_id: object) -> Link | None:
    """Build a link to a resource's page, or return None if `resource_id` is empty.

    The link text is the last 8 characters of the id. Ids start with a timestamp, so their first characters
    would not tell them apart.
    """
    return Link(Mono(f"…{str(resource_id)[-8:]}"), f"{collection}/{resource_id}") if resource_id else None


def link_addresses(addresses: Iterable[object], below: str = "") -> list[Link]:
    """Link each address, except one that would repeat the host name that it is shown `below`."""
    return [Link(str(each), f"/inventory/addresses/{each}") for each in addresses if str(each) != below]


def run_tabs(run_id: object, *, is_scan: bool = True) -> list[Link]:
    """Return the navigation tabs of a run, such as Progress and Findings. Empty if `run_id` is None."""
    if run_id is None:
        return []
    inventory = [
        Link("Changes", f"/runs/{run_id}/changes"),
        Link("Findings", f"/findings?run={run_id}"),
        Link("Services", f"/inventory/services?run={run_id}"),
        Link("Screenshots", f"/screenshots?run={run_id}"),
        Link("Jobs", f"/jobs?run={run_id}"),
    ]
    return [
        Link("Progress", f"/runs/{run_id}"),
        *(inventory if is_scan else ()),
        Link("Events", f"/events?run={run_id}"),
        Link("Workers", f"/runs/{run_id}/workers"),
    ]
