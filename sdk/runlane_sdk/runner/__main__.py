"""Entry point of the processes that a queue worker starts. Their only argument is JSON configuration."""

import json
import sys

from runlane_sdk.runner.signals import ignore_stop_signals
from runlane_sdk.runner.watchdog import exit_with_parent, fork_under_watchdog


def main() -> None:
    config = json.loads(sys.argv.pop())
    if "requests_fd" in config:
        ignore_stop_signals()
        exit_with_parent()
        from runlane_sdk.runner.child import serve_forks

        serve_forks(config)
    else:
        fork_under_watchdog()  # Before the imports, so that the watchdog stays small.
        from runlane_sdk.runner.child import serve

        serve(config)


if __name__ == "__main__":
    main()
