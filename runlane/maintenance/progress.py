# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Cheap checks that the background processes are making progress, for `/readyz` and `runlane doctor`."""

from dataclasses import dataclass
from datetime import timedelta
from typing import Final

from runlane.bridge.bus import checkpoints, leadership
from runlane.bridge.bus.outbox import OLDEST_UNPUBLISHED_AT
from runlane.db import query
from runlane.db.connection import Connection

DELAYED_AFTER: Final = timedelta(seconds=checkpoints.LAGGING_AFTER_S)

_PROGRESS: Final = f"""
SELECT b.leader_until IS NOT NULL AS has_relay_started,
  (b.leader_until < clock_timestamp() + $1::interval) IS TRUE AS is_relay_silent,
  ({OLDEST_UNPUBLISHED_AT} < clock_timestamp() - $2::interval) IS TRUE AS are_events_delayed,
  EXISTS (SELECT FROM commands WHERE done_at IS NULL AND due_at < statement_timestamp() - $2::interval)
    AS are_commands_delayed,
  ARRAY(SELECT lane FROM lane_checkpoints
        WHERE paused_at IS NULL AND heartbeat_at < clock_timestamp() - make_interval(secs => $3)
        ORDER BY lane) AS down_lanes,
  EXISTS (SELECT FROM lane_checkpoints WHERE paused_at IS NOT NULL) AS is_lane_paused
FROM bus_state b
"""


@dataclass(frozen=True, slots=True)
class Progress:
    has_relay_started: bool
    is_relay_silent: bool
    """The leading relay has missed two renewals of its lease."""
    are_events_delayed: bool
    are_commands_delayed: bool
    down_lanes: list[str]
    is_lane_paused: bool

    @property
    def warnings(self) -> list[str]:
        conditions = {
            "relay.stalled": self.is_relay_silent,
            "events.delayed": self.are_events_delayed,
            "commands.delayed": self.are_commands_delayed,
            "lane.down": bool(self.down_lanes),
            "lane.paused": self.is_lane_paused,
        }
        return [code for code, applies in conditions.items() if applies]


async def get_progress(conn: Connection) -> Progress:
    """Measure the backlog of the background processes, such as unpublished events, across all workspaces."""
    # Uses the indexes outbox_by_sequence, outbox_unsequenced and commands_open.
    return await query.fetch_one(
        conn, _PROGRESS, Progress, 0.4 * leadership.LEASE, DELAYED_AFTER, checkpoints.DOWN_AFTER_S
    )
