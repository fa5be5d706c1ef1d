"""Dead letters: events that a lane has given up."""

from typing import Annotated
from uuid import UUID

from fastapi import APIRouter, Path, Query

from api.deps import ForPlatform, ReadEvents, WriteEvents
from api.event_schemas import (
    ChosenLetters,
    DeadLetter,
    DeadLetterHead,
    LettersQuery,
    LettersTouched,
    UnroutableEntry,
)
from api.problems import problems
from api.schemas import PageOf
from api.view_schemas import Items
from runlane.db import dead_letter_lists
from runlane.db.paging import MAX_LIMIT
from runlane.errors import NotFound

router = APIRouter(tags=["events"])

LetterId = Annotated[UUID, Path(description="id of a dead letter")]


@router.get("/dead-letters")
async def list_dead_letters(
    access: ReadEvents, query: Annotated[LettersQuery, Query()]
) -> PageOf[DeadLetterHead]:
    """Lists events that lanes have given up; sorts by `created_at`."""
    page = await dead_letter_lists.list_letters(access.conn, access.workspace_id, query.letters, query.page)
    return PageOf[DeadLetterHead].model_validate(page, from_attributes=True)


@router.get("/dead-letters/{letter_id}", responses=problems(NotFound))
async def get_dead_letter(access: ReadEvents, letter_id: LetterId) -> DeadLetter:
    """Shows a dead letter with its envelope."""
    found = await dead_letter_lists.get_letter(access.conn, access.workspace_id, letter_id)
    return DeadLetter.model_validate(found)


@router.post("/dead-letters/redrive", status_code=202)
async def redrive_dead_letters(access: WriteEvents, body: ChosenLetters) -> LettersTouched:
    """Has the lanes of open letters, and no others, handle them once more; what became of it is on each."""
    act = access.act(body.reason)
    done = await dead_letter_lists.redrive(access.conn, access.workspace_id, body.letters, act)
    return LettersTouched(letters=done)


@router.post("/dead-letters/purge")
async def purge_dead_letters(access: WriteEvents, body: ChosenLetters) -> LettersTouched:
    """Removes letters, and their copies on the dead-letter stream."""
    act = access.act(body.reason)
    done = await dead_letter_lists.purge(access.conn, access.workspace_id, body.letters, act)
    return LettersTouched(letters=done)


@router.get("/platform/dead-letters")
async def list_unroutable_entries(access: ForPlatform) -> Items[UnroutableEntry]:
    """Lists the newest entries that belong to no workspace or no known event; needs a platform key."""
    found = await dead_letter_lists.list_entries(access.conn, MAX_LIMIT)
    return Items(items=[UnroutableEntry.model_validate(each) for each in found])


@router.post("/platform/dead-letters/purge")
async def purge_unroutable_entries(access: ForPlatform, body: ChosenLetters) -> LettersTouched:
    """Removes entries of no workspace or no known event, and their copies; needs a platform key."""
    act = access.act(body.reason)
    return LettersTouched(letters=await dead_letter_lists.purge_entries(access.conn, body.letters, act))
