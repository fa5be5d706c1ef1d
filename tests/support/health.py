"""Single health checks, for tests that do not run a whole installation."""

from dataclasses import replace

from api.health.checks import HEALTH_CHECKS, Installation
from api.health.model import CheckResult, evaluate
from runlane.clients import temporal
from runlane.settings import Settings


async def run_check(settings: Settings, name: str) -> CheckResult:
    """Run one check, whatever the state of the other processes that it needs."""
    checks = {check.name: check for check in HEALTH_CHECKS}
    needs = () if set(checks[name].needs) <= {"disk"} else ("postgres",)
    chosen = [*(replace(checks[each], needs=()) for each in needs), replace(checks[name], needs=needs)]
    client = await temporal.connect(settings.temporal, lazy=True)
    return (await evaluate(chosen, Installation(settings, client)))[-1]
