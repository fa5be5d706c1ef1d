"""Console pages for lanes, which consume events, and their dead letters."""

from dataclasses import replace
from typing import Final
from uuid import UUID

from api.console.components import (
    Alerts,
    Column,
    Facts,
    Filters,
    Lines,
    Link,
    Mono,
    Notice,
    Pager,
    Status,
    Table,
    Text,
    View,
)
from api.console.filters import (
    confirm_matches,
    find_matches,
    preview_matches,
    split_batches,
    with_filters,
)
from api.console.formatting import duration, plural
from api.console.forms import IDS, REASON, Done, Form, get_selection, report_bulk
from api.console.routing import Context, action, page
from api.events import routes as rest
from api.events.schemas import DeadLetterSelection, DeadLettersQuery
from api.schemas import ReasonRequest
from runlane.bridge.bus import dead_letters
from runlane.bridge.bus.checkpoints import LaneStatus, WorkspaceLane
from runlane.bridge.events import Lane
from runlane.db.crud import require_found
from runlane.workspaces.api_keys import Permission

_PURPOSES: Final = {
    "audit": "Writes the audit log",
    "integrations": "Queues webhooks, chats and tickets",
    "notifications": "Fills the inboxes",
    "projection": "Updates the statistics",
    "projects": "Assigns hosts to projects",
}


class MatchingLetters(DeadLettersQuery, ReasonRequest):
    pass


def _describe_lag(lane: LaneStatus | WorkspaceLane) -> Lines | str:
    if not lane.lag_events:
        return "Up to date"
    return Lines(plural(lane.lag_events, "event"), f"{duration(lane.lag_s)} behind")


def _link_letters(lane: WorkspaceLane, text: object) -> Link:
    return Link(text, f"/dead-letters?status=open&lane={lane.lane}")


async def load_lane_alerts(context: Context) -> Alerts:
    """List the lanes that are unhealthy or have dead letters."""
    problems = []
    for lane in (await rest.list_workspace_lanes(context.access, context.resources)).items:
        if lane.health != "ok":
            text = f"The {lane.lane} lane is {lane.health}, with {plural(lane.lag_events, 'event')} waiting"
            problems.append((Status(lane.health), Link(text, "/lanes")))
        if lane.dead_letters:
            text = f"{plural(lane.dead_letters, 'dead letter')} in the {lane.lane} lane"
            problems.append((Status("failed"), _link_letters(lane, text)))
    return Alerts(problems)


async def warn_if_behind(context: Context, name: Lane) -> Notice | None:
    """Say so if what a lane writes lacks events, other than those of the last moments."""
    if context.is_export:
        return None
    lanes = (await rest.list_workspace_lanes(context.access, context.resources)).items
    lane = next((each for each in lanes if each.lane == name), None)
    if lane and lane.lag_events and lane.health != "ok":
        cause = f"the {name} lane is {lane.health}. Events of the last {duration(lane.lag_s)} are missing."
    elif lane and lane.dead_letters:
        cause = f"the {name} lane could not handle some events. They are dead letters."
    else:
        return None
    return Notice(Link(f"This may be incomplete, because {cause}", "/lanes"), "warn")


@page("/lanes", Permission.EVENTS_READ, "Lanes")
async def list_lanes(context: Context) -> View:
    lanes = (await rest.list_workspace_lanes(context.access, context.resources)).items
    columns = [
        Column("Health", lambda lane: Status(lane.health), "xs"),
        Column("Lane", lambda lane: Lines(lane.lane, lane.pause_reason or _PURPOSES.get(lane.lane))),
        Column("Lag", _describe_lag, "s"),
        Column(
            "Dead letters", lambda lane: lane.dead_letters and _link_letters(lane, lane.dead_letters), "xs"
        ),
        Column("Heartbeat", "heartbeat_at", "xs"),
    ]
    empty = "No lane has started yet. Run `runlane admin serve lanes`."
    if not context.can(Permission.PLATFORM_ADMIN):
        return View("Lanes", [Table(lanes, columns, empty=empty, key="lane")])
    async with context.platform() as platform:
        overall = {lane.lane: lane for lane in (await rest.list_lanes(platform)).lanes}
    columns.insert(3, Column("All workspaces", lambda lane: _describe_lag(overall[lane.lane]), "s"))
    table = Table(
        lanes,
        columns,
        empty=empty,
        key="lane",
        actions=lambda lane: [f"/lanes/{lane.lane}/{'resume' if lane.health == 'paused' else 'pause'}"],
    )
    errors = Table(
        [lane for lane in overall.values() if lane.last_error],
        [Column("Lane", "lane", "s"), Column("Error", "last_error"), Column("Time", "last_error_at", "m")],
        title="Last errors in all workspaces",
        key="lane",
        wrap=True,
    )
    return View("Lanes", [table, errors])


@action("/lanes/{lane}/pause", Permission.PLATFORM_ADMIN, "Pause")
async def pause_lane(context: Context, lane: str) -> Form:
    await _require_lane(context, lane)

    async def submit(body: ReasonRequest) -> None:
        async with context.platform() as platform:
            await rest.pause_lane(platform, lane, body)

    text = f"Pause the {lane} lane for all workspaces? Resume it within 7 days, or it will lose events."
    return Form(text, submit, "Lane paused. Runs and the other lanes continue.")


@action("/lanes/{lane}/resume", Permission.PLATFORM_ADMIN, "Resume")
async def resume_lane(context: Context, lane: str) -> Form:
    await _require_lane(context, lane)

    async def submit(body: ReasonRequest) -> None:
        async with context.platform() as platform:
            await rest.resume_lane(platform, lane, body)

    return Form(f"The {lane} lane will continue where it stopped.", submit, "Lane resumed.")


async def _require_lane(context: Context, name: str) -> None:
    async with context.platform() as platform:
        lanes = {lane.lane: lane for lane in (await rest.list_lanes(platform)).lanes}
    require_found(lanes.get(name), "lane", name[:64])


@page("/dead-letters", Permission.EVENTS_READ, "Dead letters")
async def list_dead_letters(context: Context) -> View:
    found = await rest.list_dead_letters(context.access, context.query(DeadLettersQuery))
    columns = [
        Column("Status", lambda letter: Status(letter.status), "m"),
        Column("Event", lambda letter: Link(letter.type, f"/dead-letters/{letter.id}"), "m"),
        Column("Lane", "lane", "s"),
        Column("Error", lambda letter: letter.redrive_error or letter.error),
        Column("Failed", "created_at", "xs", sort="created_at"),
    ]
    empty = "No dead letters. Events that a lane fails to handle appear here."
    table = Table(found.items, columns, empty=empty, bulk=["/dead-letters/redrive", "/dead-letters/purge"])
    blocks = [Filters(DeadLettersQuery, ["type", "lane", "status"]), table, Pager(found.next)]
    bulk = with_filters(context, DeadLettersQuery, "/dead-letters/redrive-all")
    return View("Dead letters", blocks, actions=bulk if found.items else ())


@page("/dead-letters/{letter_id:uuid}", Permission.EVENTS_READ)
async def show_dead_letter(context: Context, letter_id: UUID) -> View:
    letter = await rest.get_dead_letter(context.access, letter_id)
    facts = {
        "Lane": letter.lane,
        "Event": Link(f"#{letter.sequence}", f"/events/{letter.sequence}"),
        "Subject": Mono(letter.subject),
        "Attempts": letter.attempts,
        "First failure": letter.first_failed_at,
        "Redrives": letter.redrives or None,
        "Redriven": letter.redriven_at,
    }
    blocks = [
        Text("Redrive error", letter.redrive_error),
        Text("Error", letter.error),
        Facts(facts),
        Text("Event", letter.fields),
    ]
    redrive = f"/dead-letters/redrive?ids={letter_id}" if letter.status == "open" else None
    return View(
        letter.type,
        blocks,
        badges=[Status(letter.status)],
        actions=[redrive, f"/dead-letters/purge?ids={letter_id}"],
    )


@action("/dead-letters/redrive", Permission.EVENTS_WRITE, "Redrive")
async def redrive_dead_letters(context: Context) -> Form:
    ids = get_selection(context.values)

    async def submit(body: DeadLetterSelection) -> Done:
        result = await rest.redrive_dead_letters(context.access, body)
        return report_bulk("Redriving", result.count, len(ids), "dead letter", "open")

    text = f"Retry {plural(len(ids), 'event')}? Each goes only to the lane that failed to handle it."
    return Form(text, submit, model=DeadLetterSelection, fields=[IDS, REASON])


@action("/dead-letters/purge", Permission.EVENTS_WRITE, "Delete", "danger")
async def purge_dead_letters(context: Context) -> Form:
    ids = get_selection(context.values)

    async def submit(body: DeadLetterSelection) -> Done:
        result = await rest.purge_dead_letters(context.access, body)
        return Done(f"Deleted {plural(result.count, 'dead letter')}.", "/dead-letters")

    text = f"Delete {plural(len(ids), 'dead letter')}? A deleted event cannot be retried."
    return Form(text, submit, model=DeadLetterSelection, fields=[IDS, REASON])


@action("/dead-letters/redrive-all", Permission.EVENTS_WRITE, "Redrive all open")
async def redrive_matching(context: Context) -> Form:
    letters = await find_matches(context, MatchingLetters, dead_letters.list_dead_letters, "open")
    ids = [letter.id for letter in letters]

    async def submit(body: MatchingLetters) -> Done:
        requests = [
            DeadLetterSelection(ids=batch, reason=body.reason)
            for batch in split_batches(ids, dead_letters.MAX_BATCH_SIZE)
        ]
        changed = [(await rest.redrive_dead_letters(context.access, each)).count for each in requests]
        return report_bulk("Redriving", sum(changed), len(ids), "dead letter", "open")

    form = confirm_matches(context, MatchingLetters, len(ids), "Redrive", "open dead letter", submit)
    errors = ((letter.lane, f"{letter.type}: {letter.redrive_error or letter.error}") for letter in letters)
    return replace(form, preview=preview_matches(context, MatchingLetters, "lane", errors))
