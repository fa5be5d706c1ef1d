"""Configuration that Runlane requires of any Temporal server."""

from collections.abc import Mapping
from typing import Final

from runlane.core import names

SEARCH_ATTRIBUTES: Final[Mapping[str, str]] = {
    names.SA_WORKSPACE: "Keyword",
    names.SA_PROJECT: "Keyword",
    names.SA_RUN_KIND: "Keyword",
    names.SA_RUN_STATUS: "Keyword",
    names.SA_DEFINITION: "Keyword",
    names.SA_PARENT_RUN: "Keyword",
    names.SA_RUN_KEY: "Keyword",
    names.SA_CHAIN: "Keyword",
    names.SA_TARGETS: "KeywordList",
    names.SA_TOOLS: "KeywordList",
    names.SA_JOB_RETRIES: "Int",
}
"""SQL visibility allows a namespace ten of the type Keyword, and three each of KeywordList and Int."""
DYNAMIC_CONFIG: Final[Mapping[str, str]] = {
    # Otherwise fairness keys are silently ignored, and one busy workspace starves the others.
    "matching.enableFairness": "true",
    # Priority is exact only inside one partition.
    "matching.numTaskqueueReadPartitions": "1",
    "matching.numTaskqueueWritePartitions": "1",
    # Push cancellations to activities instead of waiting for their next heartbeat.
    "frontend.WorkerCommandsEnabled": "true",
    "system.enableCancelActivityWorkerCommand": "true",
    # The default of 20 polls per second adds up to 50 ms to each task when there are few shards.
    "history.transferProcessorMaxPollRPS": "1000",
}
"""Same values as deploy/temporal-dynamicconfig.yaml."""
