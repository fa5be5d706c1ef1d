"""Adapter for Chromium, which takes screenshots of web services.

Resolver rules map the job's host to its approved address and make every other host unresolvable, so
redirects, images and scripts cannot make the browser contact other hosts.
"""

import base64
import os
import re
from collections.abc import Sequence
from typing import Final

from runlane.tools.adapters.adapter import (
    Adapter,
    Command,
    OutputReader,
    PerJob,
    ProcessResult,
    Program,
    RawRecord,
    ToolContext,
    ToolJob,
    ToolOutcome,
    require_address,
    require_url,
)
from runlane.tools.adapters.options import ToolOptions, integer
from runlane.tools.records import MAX_PNG_BYTES

_OUTPUT_FILE: Final = "page.png"
_TRANSIENT_ERRORS: Final = re.compile(
    r"net::ERR_(CONNECTION_|NETWORK_|SOCKET_|ADDRESS_|INTERNET_|TIMED_OUT|EMPTY_RESPONSE"
    r"|INSUFFICIENT_RESOURCES|OUT_OF_MEMORY|FAILED)"
)
"""Load errors that a retry may fix. All others describe the page, such as a login prompt or a download."""

_BACKGROUND_FEATURES: Final = (
    "AutofillServerCommunication,HttpsUpgrades,MediaRouter,NetworkTimeServiceQuerying,OptimizationHints"
)
"""Features that open connections of their own despite `--disable-background-networking`."""

_LOAD_FAILED: Final = "] Page load failed: "


def take_screenshot(job: ToolJob, options: ToolOptions, context: ToolContext) -> tuple[Command, OutputReader]:
    """Build the command that loads one page in a fresh profile and saves it to the private folder."""
    url = require_url(job)
    address = require_address(job)
    address = f"[{address}]" if ":" in address else address
    width, height = options.integer("width", 1_280), options.integer("height", 800)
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
        f"--user-data-dir={context.folder}/profile",
        f"--disk-cache-size={16 * 1024 * 1024}",
        f"--screenshot={context.folder}/{_OUTPUT_FILE}",
        f"--window-size={width},{height}",
        f"--timeout={options.integer('page_s', 20) * 1_000}",
        *("--", url),
    )
    # Full Chromium does not exit once a page has started a download.
    done_markers = (_LOAD_FAILED.encode(), f"bytes written to file {context.folder}/{_OUTPUT_FILE}".encode())
    # It also creates a Unix socket in TMPDIR and aborts if that path exceeds about 100 bytes. The working
    # directory is the private folder, so a relative path is always short enough.
    return Command(
        argv, output=_OUTPUT_FILE, env={"TMPDIR": "."}, done_markers=done_markers
    ), _ScreenshotReader(url)


def _capture_blank_page(context: ToolContext) -> Command:
    """Build the self-test. Unlike `--version`, it needs a working sandbox and a writable private folder."""
    job = ToolJob("self-test", "self-test.invalid", "127.0.0.1", url="about:blank")
    return take_screenshot(job, ToolOptions(), context)[0]


class _ScreenshotReader:
    def __init__(self, url: str) -> None:
        self._url = url

    def feed(self, _line: bytes) -> Sequence[RawRecord]:
        return ()

    def conclude(self, result: ProcessResult) -> ToolOutcome:
        coverage = {"url": self._url}
        failure = (
            result.stderr.rpartition(_LOAD_FAILED)[2].split("\n")[0]
            if _LOAD_FAILED in result.stderr
            else None
        )
        if failure is not None and not _TRANSIENT_ERRORS.match(failure):
            return ToolOutcome(complete=True, coverage=coverage, note=f"No screenshot: {failure[:100]}")
        if result.code or not result.output:
            return ToolOutcome(
                failure=failure or f"Chromium exited with code {result.code} and no screenshot."
            )
        if len(result.output) > MAX_PNG_BYTES:
            return ToolOutcome(
                complete=True,
                reachable=True,
                coverage=coverage,
                note=f"The screenshot is too large (over {MAX_PNG_BYTES} bytes).",
            )
        record = {"url": self._url, "png": base64.b64encode(result.output).decode()}
        return ToolOutcome(complete=True, reachable=True, coverage=coverage, records=(record,))


ADAPTER: Final = Adapter(
    programs=(
        Program(
            "chromium",
            ("chromium", "--version"),
            r"(?:Chromium|Google Chrome|HeadlessChrome)[^\d]*([\d.]+)",
            aliases=("chromium-headless-shell", "chromium-browser", "google-chrome"),
            self_test=_capture_blank_page,
            remedy=(
                "Use a Chromium that is not a snap, and allow unprivileged user namespaces or install "
                "chromium-sandbox. Then restart the worker."
            ),
        ),
    ),
    schema={"width": integer(200, 4_000), "height": integer(200, 4_000), "page_s": integer(1, 60)},
    execution=PerJob((take_screenshot,)),
    silence_s=60,
    address_space_bytes=None,
)
