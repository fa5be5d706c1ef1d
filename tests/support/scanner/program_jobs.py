"""Sample jobs and helpers for tool adapter tests."""

import json

from runlane.scanning.catalog import TOOLS
from runlane.scanning.tools import Category, parse_records
from runlane.scanning.tools.adapters.adapter import (
    Adapter,
    Command,
    PerBatch,
    PerJob,
    RawRecord,
    ToolContext,
    ToolJob,
)
from runlane.scanning.tools.adapters.options import ToolOptions

ADAPTERS = {name: tool.runner for name, tool in TOOLS.items() if isinstance(tool.runner, Adapter)}
APP_JOB = ToolJob(
    "j1",
    "app.lab.test",
    "127.7.0.11",
    18080,
    "http://app.lab.test:18080/",
    False,
    service="http",
    open_ports=(18080,),
)
IPV6_JOB = ToolJob("j2", "::1", "::1", 8443, "https://[::1]:8443/", True, open_ports=(8443,))
OWN_TEMPLATE = "id: own\ninfo: {name: Own, author: us, severity: low}\nhttp: [{path: ['{{BaseURL}}']}]"
TOOL_CONTEXT = ToolContext("/private")


def tools_of(category: Category) -> list[str]:
    return [name for name, tool in TOOLS.items() if tool.category is category]


def is_readable(category: Category, *raws: RawRecord) -> bool:
    return parse_records(category, [json.loads(json.dumps(dict(raw))) for raw in raws]).reasons == {}


def first_command(name: str, job: ToolJob = APP_JOB, options: ToolOptions | None = None) -> Command:
    mode = ADAPTERS[name].execution
    chosen = options or ToolOptions()
    match mode:
        case PerJob(stages):
            return stages[0](job, chosen, TOOL_CONTEXT)[0]
        case PerBatch():
            return mode.command([job], chosen, TOOL_CONTEXT)
