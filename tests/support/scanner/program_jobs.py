"""Sample jobs and helpers for tool adapter tests."""

import json

from runlane.tools import Category, parse_records
from runlane.tools.adapters import ADAPTERS
from runlane.tools.adapters.adapter import Command, PerBatch, PerJob, RawRecord, ToolContext, ToolJob
from runlane.tools.adapters.options import ToolOptions

APP = ToolJob("j1", "app.lab.test", "127.7.0.11", 18080, "http://app.lab.test:18080/", False)
SIX = ToolJob("j2", "::1", "::1", 8443, "https://[::1]:8443/", True)
PLACE = ToolContext("/private")


def is_readable(category: Category, *raws: RawRecord) -> bool:
    return parse_records(category, [json.loads(json.dumps(dict(raw))) for raw in raws]).quarantined == 0


def first_command(name: str, job: ToolJob = APP, options: ToolOptions | None = None) -> Command:
    way = ADAPTERS[name].execution
    chosen = options or ToolOptions()
    match way:
        case PerJob(stages):
            return stages[0](job, chosen, PLACE)[0]
        case PerBatch():
            return way.command([job], chosen, PLACE)
