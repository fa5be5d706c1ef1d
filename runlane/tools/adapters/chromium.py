"""The Chromium browser that takes screenshots: its executables, flags and self-test."""

import os
from typing import Final

from runlane.tools.adapters.adapter import Command, Program, ToolContext

PATH_VARIABLE: Final = "CHROMIUM_PATH"
"""The environment variable in which the worker passes the detected browser to the probe."""

FLAGS: Final = (
    *("--disable-gpu", "--disable-quic", "--disable-domain-reliability", "--no-pings"),
    *("--deny-permission-prompts", "--js-flags=--max-old-space-size=512"),
    # Full Chromium and the headless shell have different names for this flag.
    "--webrtc-ip-handling-policy=disable_non_proxied_udp",
    "--force-webrtc-ip-handling-policy=disable_non_proxied_udp",
    # Only the egress proxy is reachable. This also stops the browser's own background requests.
    "--host-resolver-rules=MAP * ~NOTFOUND,EXCLUDE 127.0.0.1",
)

ENVIRONMENT: Final = {"TMPDIR": "."}
"""Environment overrides for Chromium, which aborts if the path of its socket in TMPDIR exceeds about 100
bytes."""

_OUTPUT_FILE: Final = "page.png"


def can_use_sandbox() -> bool:
    """Return whether Chromium can use its sandbox. It cannot if this process runs as root."""
    return os.geteuid() != 0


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
    "chromium-headless-shell",  # Preferred because it starts fastest.
    ("chromium-headless-shell", "--version"),
    r"(?:Chromium|Google Chrome|HeadlessChrome)[^\d]*([\d.]+)",
    aliases=("chromium", "chromium-browser", "google-chrome"),
    self_test=capture_blank_page,
    remedy=(
        "Use a Chromium that is not a snap, and allow unprivileged user namespaces or install "
        "chromium-sandbox. Then restart the worker."
    ),
)
