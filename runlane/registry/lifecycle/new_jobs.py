"""Jobs that are planned and not yet stored."""

from typing import Any, TypeAlias

Subject: TypeAlias = dict[str, Any]
"""The columns of a job that is about to be created."""
