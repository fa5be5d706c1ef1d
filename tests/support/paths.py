"""Locations in the repository."""

from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[2]
PACKAGES: Final = ("activities", "api", "lanes", "migrations", "workflows")
"""The server's top-level packages besides `runlane`."""
