"""The executables, flags and environment with which the `screenshot` probe starts Chromium."""

import os
from typing import Final

EXECUTABLES: Final = ("chromium-headless-shell", "chromium", "chromium-browser", "google-chrome")
"""In order of preference. The headless shell starts fastest."""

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


def can_use_sandbox() -> bool:
    """Return whether Chromium can use its sandbox. It cannot if this process runs as root."""
    return os.geteuid() != 0
