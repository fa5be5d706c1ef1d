"""Detection and self-test of the Chromium browser that takes screenshots."""

from typing import Final

from runlane.scanning.tools.adapters.adapter import Command, Program, ToolContext
from runlane.scanning.tools.browser import ENVIRONMENT, EXECUTABLES, FLAGS, can_use_sandbox

_OUTPUT_FILE: Final = "page.png"


def capture_blank_page(context: ToolContext) -> Command:
    """Build a command that tests Chromium by taking a screenshot of a blank page.

    Unlike `--version`, this shows that the sandbox and the profile folder work.
    """
    argv = (
        *("chromium", "--headless", "--disable-dev-shm-usage", "--no-first-run", *FLAGS),
        *("--disable-background-networking", "--disable-component-update", "--disable-extensions"),
        *([] if can_use_sandbox() else ["--no-sandbox"]),
        f"--user-data-dir={context.folder}/profile",
        f"--screenshot={context.folder}/{_OUTPUT_FILE}",
        "about:blank",
    )
    return Command(argv, output=_OUTPUT_FILE, env=ENVIRONMENT)


PROGRAM: Final = Program(
    EXECUTABLES[0],
    (EXECUTABLES[0], "--version"),
    r"(?:Chromium|Google Chrome|HeadlessChrome)[^\d]*([\d.]+)",
    install="apt-get install chromium-headless-shell && pip install playwright",
    driver="playwright",
    aliases=EXECUTABLES[1:],
    self_test=capture_blank_page,
    remedy=(
        "Use a Chromium that is not a snap, and allow unprivileged user namespaces or install "
        "chromium-sandbox. Then restart the worker."
    ),
)
