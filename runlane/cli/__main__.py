"""Entry point for `python -m runlane.cli`."""

from runlane.cli import main

main()
