import asyncio

from temporalio.client import Client
from temporalio.service import RPCError

from runlane.doctor.results import Check, Level
from runlane.doctor.temporal import CONNECT_TIMEOUT_S
from runlane.maintenance.model import SWEEPS
from runlane.settings import Settings
from workflows.sweep_schedules import SweepState, has_failed, read_schedule


async def check_sweeps(settings: Settings) -> list[Check]:
    """Check for missing, paused or failing sweep schedules. Skipped if Temporal is unreachable."""
    if not settings.temporal_address:
        return []
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            client = await Client.connect(settings.temporal_address, namespace=settings.temporal_namespace)
            states = await asyncio.gather(*(read_schedule(client, sweep) for sweep in SWEEPS.values()))
            failed = await asyncio.gather(*(has_failed(client, state) for state in states))
    except (RPCError, RuntimeError, TimeoutError):
        return []  # Reported by check_temporal.
    return [_judge(states, [s.sweep.name for s, is_failed in zip(states, failed, strict=True) if is_failed])]


def _judge(states: list[SweepState], failed: list[str]) -> Check:
    missing = [state.sweep.name for state in states if not state.exists]
    paused = [f"{s.sweep.name} ({s.note})" if s.note else s.sweep.name for s in states if s.is_paused]
    problems = {"Missing (start `runlane worker core`)": missing, "Paused": paused, "Last run failed": failed}
    if detail := " ".join(f"{label}: {', '.join(sweeps)}." for label, sweeps in problems.items() if sweeps):
        return Check("sweeps", Level.WARN, detail)
    return Check("sweeps", Level.OK, f"{len(states)} schedules")
