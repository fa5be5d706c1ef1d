"""The reasons why a run's steps cannot proceed.

They are stored in `job_histories.blocked_reasons`. Code branches on a reason's `code` and `step_id`. The
`text` is only for people, and so is the API's `blocked_reason`, which joins the texts.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

PAUSED_RECHECK_S: Final = 21_600.0
"""Recheck interval for a paused step or disabled tool, in case the nudge is lost. It is long because each
check adds about six history events and a pause can last for weeks.
"""


class BlockCode(StrEnum):
    """What a blocked step is waiting for."""

    APPROVAL = "approval"
    PAUSED = "paused"  # its run, workspace or toolset, or the platform
    HOSTS_PAUSED = "hosts_paused"
    BLACKOUT = "blackout"
    TASK = "task"  # its oldest work item has a warning, for example that no queue worker can run it
    TOOL_DISABLED = "tool_disabled"
    NO_WORKER = "no_worker"  # no suitable scan worker is online
    RATE = "rate"
    FAIR_SHARE = "fair_share"
    LIMIT = "limit"  # its next child would exceed the workspace's limit on open scans
    NEXT_RUN = "next_run"  # the next run of its chain cannot start with the current version of the workflow
    TURN = "turn"  # its workflow's `concurrency`, or the run that has its key or that of its next child
    OWED_UNDO = "owed_undo"  # it replaces a run that has ended with a pending compensation
    OTHER = "other"  # an upgrade found only its text


@dataclass(frozen=True, slots=True)
class BlockedReason:
    """One reason why a step of a run cannot proceed."""

    code: BlockCode
    step_id: str
    text: str

    @property
    def is_obstacle(self) -> bool:
        """Whether it makes the run count as blocked. A normal run can wait for an approval or its turn."""
        return self.code in OBSTACLES


OBSTACLES: Final = tuple(code for code in BlockCode if code not in (BlockCode.APPROVAL, BlockCode.TURN))


def load_reasons(stored: Iterable[Mapping[str, str]]) -> list[BlockedReason]:
    """Convert the value of the column `blocked_reasons`."""
    return [BlockedReason(BlockCode(each["code"]), each["step_id"], each["text"]) for each in stored]


def sort_reasons(reasons: Iterable[BlockedReason]) -> list[BlockedReason]:
    """Put reasons in the order in which they are stored and shown, without duplicates."""
    return sorted(set(reasons), key=lambda reason: (reason.text, reason.step_id))


def join_reasons(reasons: Iterable[BlockedReason]) -> str:
    """Return one sentence for all reasons, or "" if there are none."""
    return "; ".join(dict.fromkeys(reason.text for reason in reasons))


def join_reasons_sql(run: str) -> str:
    """Like `join_reasons`, for the run with this alias. The sentence is NULL if there are no reasons."""
    # The stored list is sorted, so a repeated text follows its first occurrence.
    return f"""(SELECT string_agg(reason ->> 'text', '; ' ORDER BY number)
  FROM jsonb_array_elements({run}.blocked_reasons) WITH ORDINALITY AS listed (reason, number)
  WHERE number = 1 OR reason -> 'text' <> {run}.blocked_reasons -> (number::int - 2) -> 'text')"""  # noqa: S608


def has_reason_sql(run: str, *codes: BlockCode) -> str:
    """Build the condition that the run with this alias has a reason with one of the codes."""
    is_wanted = " || ".join(f'@.code == "{code}"' for code in codes)
    return f"jsonb_path_exists({run}.blocked_reasons, '$[*] ? ({is_wanted})')"


def is_only_paused_sql(run: str) -> str:
    """Build the condition that a pause is all that holds up the run with this alias."""
    others = (code for code in BlockCode if code is not BlockCode.PAUSED)
    return f"({has_reason_sql(run, BlockCode.PAUSED)} AND NOT {has_reason_sql(run, *others)})"
