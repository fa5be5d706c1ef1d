"""Entry point for `python -m tests.support.tuned_cli`."""

import os

from runlane.cli import main
from tests.support.tuned_cli import apply_overrides

apply_overrides(os.environ)
main()
