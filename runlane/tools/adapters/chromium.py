"""chromium: a screenshot of a web service as a browser shows it.

The browser is told that one name leads to one address and that no other name or address leads anywhere, so a
page can make it contact nothing but its own host: no redirect, image or script leads it elsewhere.
"""

import base64
import os
import re
from collections.abc import Sequence
from typing import Final

from runlane.tools.adapters.adapter import (
    Adapter,
    Command,
    Conclusion,
    Each,
    Ended,
    Program,
    Raw,
    Reader,
    ToolJob,
    Workplace,
)
from runlane.tools.adapters.jobs import BadTarget, web_url
from runlane.tools.adapters.options import Options, integer
from runlane.tools.screenshot import MAX_PNG_BYTES

_SCREENSHOT: Final = "page.png"
_TRANSIENT_ERRORS: Final = re.compile(
    r"net::ERR_(CONNECTION_|NETWORK_|SOCKET_|ADDRESS_|INTERNET_|TIMED_OUT|EMPTY_RESPONSE"
    r"|INSUFFICIENT_RESOURCES|OUT_OF_MEMORY|FAILED)"
)
"""Load errors that a retry may fix. All others describe the page, such as a login prompt or a download."""

_BACKGROUND_FEATURES: Final = (
    "AutofillServerCommunication,HttpsUpgrades,MediaRouter,NetworkTimeServiceQuerying,OptimizationHints"
)
"""Features that open connections of their own despite `--disable-background-networking`."""

_FAILED: Final = "] Page load failed: "


def take_screenshot(job: ToolJob, options: Options, place: Workplace) -> tuple[Command, Reader]:
    """One page with a fresh profile; the screenshot lies in the private folder."""
    url = web_url(job)
    if job.address is None:
        raise BadTarget("an address is needed")
    address = f"[{job.address}]" if ":" in job.address else job.address
    width, height = options.whole("width", 1_280), options.whole("height", 800)
    argv = (
        *("chromium", "--headless", "--disable-gpu", "--disable-dev-shm-usage"),
        *(["--no-sandbox"] if os.geteuid() == 0 else []),  # Chromium cannot use its sandbox as root.
        *("--disable-background-networking", "--disable-component-update", "--disable-sync"),
        *("--disable-extensions", "--disable-default-apps", "--no-first-run", "--no-default-browser-check"),
        *("--hide-scrollbars", "--mute-audio", "--ignore-certificate-errors", "--deny-permission-prompts"),
        *("--webrtc-ip-handling-policy=disable_non_proxied_udp", "--disable-quic", "--no-proxy-server"),
        *("--disable-domain-reliability", "--no-pings", f"--disable-features={_BACKGROUND_FEATURES}"),
        "--js-flags=--max-old-space-size=512",
        f"--host-resolver-rules=MAP {job.host} {address},MAP * ~NOTFOUND",
        f"--user-data-dir={place.folder}/profile",
        f"--disk-cache-size={16 * 1024 * 1024}",
        f"--screenshot={place.folder}/{_SCREENSHOT}",
        f"--window-size={width},{height}",
        f"--timeout={options.whole('page_s', 20) * 1_000}",
        *("--", url),
    )
    # Full Chromium does not exit once a page has started a download.
    done_markers = (_FAILED.encode(), f"bytes written to file {place.folder}/{_SCREENSHOT}".encode())
    # It also creates a Unix socket in TMPDIR and aborts if that path exceeds about 100 bytes. The working
    # directory is the private folder, so a relative path is always short enough.
    return Command(argv, output=_SCREENSHOT, env={"TMPDIR": "."}, done_markers=done_markers), _Screenshot(url)


class _Screenshot:
    def __init__(self, url: str) -> None:
        self._url = url

    def feed(self, _line: bytes) -> Sequence[Raw]:
        return ()

    def conclude(self, ended: Ended) -> Conclusion:
        coverage = {"url": self._url}
        failure = ended.stderr.rpartition(_FAILED)[2].split("\n")[0] if _FAILED in ended.stderr else None
        if failure is not None and not _TRANSIENT_ERRORS.match(failure):
            return Conclusion(complete=True, coverage=coverage, note=f"no screenshot: {failure[:100]}")
        if ended.code or not ended.output:
            return Conclusion(failure=failure or f"exit code {ended.code}, no screenshot")
        if len(ended.output) > MAX_PNG_BYTES:
            return Conclusion(
                complete=True, reachable=True, coverage=coverage, note="the screenshot is too large"
            )
        record = {"url": self._url, "png": base64.b64encode(ended.output).decode()}
        return Conclusion(complete=True, reachable=True, coverage=coverage, records=(record,))


ADAPTER: Final = Adapter(
    programs=(
        Program(
            "chromium",
            ("chromium", "--version"),
            r"(?:Chromium|Google Chrome|HeadlessChrome)[^\d]*([\d.]+)",
            others=("chromium-headless-shell", "chromium-browser", "google-chrome"),
        ),
    ),
    schema={"width": integer(200, 4_000), "height": integer(200, 4_000), "page_s": integer(1, 60)},
    way=Each((take_screenshot,)),
    silence_s=60,
    address_space_bytes=None,
)
