"""Adapter that runs the nmap scripts for one open port's protocol.

The scripts are listed by name, because nmap's categories include some that write files, send mail or contact
third parties. Those listed here only read, and a default scan runs those that keep to the protocol.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from secrets import token_hex
from typing import Final, cast
from xml.etree.ElementTree import Element

from runlane.scanning.tools import GIT_REPOSITORY, Category, FanOut, RateControl, Tool
from runlane.scanning.tools.adapters import nmap
from runlane.scanning.tools.adapters.adapter import (
    Adapter,
    Command,
    HttpAnswer,
    OutputReader,
    PerJob,
    ProcessResult,
    ToolContext,
    ToolJob,
    ToolOutcome,
    require_address,
    require_port,
)
from runlane.scanning.tools.adapters.equivalents import translate_id
from runlane.scanning.tools.adapters.nmap_findings import ScriptTarget, read_findings
from runlane.scanning.tools.adapters.options import EXCLUDE_PATHS, FLAG, ToolOptions
from runlane.scanning.tools.checks import Check, builtin_checks
from runlane.scanning.tools.checks.model import Exchange, render, search
from runlane.scanning.tools.headers import BROWSER_USER_AGENT
from runlane.scanning.tools.outcomes import UNIDENTIFIED, JobReason, finding_key
from runlane.scanning.tools.records import parse_finding_record
from runlane.scanning.tools.urls import parse_url

SERVICE_SCRIPTS: Final = {
    "ftp": ("ftp-anon",),
    "http": ("http-git",),
    "memcached": ("memcached-info",),
    "microsoft-ds": (
        "smb-protocols",
        "smb2-security-mode",
        "smb-vuln-ms17-010",
        "smb-double-pulsar-backdoor",
    ),
    "mysql": ("mysql-empty-password",),
    "redis": ("redis-info",),
    "ssh": ("sshv1",),
    "vnc": ("vnc-info",),
    "x11": ("x11-access",),
}
TLS_SCRIPTS: Final = ("ssl-dh-params", "ssl-heartbleed", "ssl-poodle", "sslv2")

_HARMLESS_SCRIPTS: Final = frozenset({
    "ftp-anon", "http-git", "memcached-info", "mysql-empty-password", "redis-info", "smb-protocols",
    "smb2-security-mode", "sshv1", "ssl-dh-params", "ssl-poodle", "sslv2", "vnc-info", "x11-access",
})  # fmt: skip
"""The others trigger the flaw that they look for, or talk to a backdoor."""

_NEGATIVES: Final = {
    "smb-protocols": ("smb-protocols", r"dialects:(?!.*SMBv1)"),
    "smb-vuln-ms17-010": ("smb-protocols", r"dialects:(?!.*SMBv1)"),
    "smb2-security-mode": ("smb2-security-mode", "signing enabled and required"),
    "vnc-info": ("vnc-info", "Security types:(?!.*does not require)"),
}
"""The script and the output that conclusively rule out a script's finding. The others are silent on a fix."""
_SSH_GREETING: Final = Exchange(expect="^SSH-1", denied=r"^SSH-2\.0-")
_GIT_FILE: Final = "/.git/HEAD"

_WITNESS_SCRIPT: Final = """
local nmap, http, stdnse = require "nmap", require "http", require "stdnse"
categories, dependencies = {{}}, {scripts}
portrule = function() return true end
action = function(host, port)
  local replies, protocol = {{}}, "{protocol}"
  host.targetname = require("tls").servername(host)
  for dialog, requests in ipairs({dialogs}) do
    local socket = nmap.new_socket()
    socket:set_timeout(10000)
    for step, request in ipairs(socket:connect(host, port, protocol) and requests or {{}}) do
      if #request > 0 then socket:send(request) end
      local ok, reply = socket:receive()
      if not ok and reply ~= "EOF" then break end
      replies[dialog .. "." .. step] = stdnse.tohex(ok and reply:sub(1, 4096) or "")
    end
    socket:close()
  end
  for number, page in ipairs({pages}) do
    local options = {{bypass_cache = true, redirect_ok = false, header = {{["User-Agent"] = page[2]}},
                     max_body_size = 16384, truncated_ok = true}}
    local reply = http.get(host, port, page[1], options)
    local head = reply.status and reply["status-line"] .. table.concat(reply.rawheader, "\\r\\n")
    replies["page " .. number] = head and stdnse.tohex(head .. "\\r\\n\\r\\n" .. (reply.body or ""))
  end
  local socket = nmap.new_socket()
  if protocol == "ssl" and socket:connect(host, port, protocol) then
    replies.certificate = stdnse.tohex(socket:get_ssl_certificate().subject.commonName or "")
  end
  return replies, "done"
end
"""
"""Sends the control requests once the other scripts have ended, and prints the replies in hexadecimal."""


def _to_lua(value: str | bytes | Sequence[object]) -> str:
    if isinstance(value, str | bytes):
        data = value.encode() if isinstance(value, str) else value
        return '"{}"'.format("".join(f"\\x{byte:02x}" for byte in data))
    return f"{{{', '.join(_to_lua(cast('Sequence[object]', each)) for each in value)}}}"


class _Controls:
    """The requests with which nmap shows that a script's silence was no block, and their interpretation."""

    def __init__(self, job: ToolJob, scripts: Sequence[str]) -> None:
        self._job = job
        self._scripts = scripts
        self._dialogs: list[Sequence[Exchange]] = []
        """The built-in check for an earlier finding, and then its control request."""
        self._check = next((each for each in builtin_checks().values() if self._is_due(each)), None)
        if self._check:
            self._dialogs = [self._check.tcp or [_SSH_GREETING], list(filter(None, [self._check.control]))]
        self._pages: list[tuple[str, ...]] = []
        """Each path, with a User-Agent unless it is nmap's."""
        if "http-git" in scripts:
            self._pages = [("/",), (f"/0{token_hex(12)}",), (_GIT_FILE,), (_GIT_FILE, BROWSER_USER_AGENT)]

    def _is_due(self, check: Check) -> bool:
        is_silent = any(each in self._scripts and each not in _NEGATIVES for each in check.nmap)
        return is_silent and check.id in self._job.known_findings

    def build_script(self) -> bytes:
        return _WITNESS_SCRIPT.format(
            scripts=_to_lua(self._scripts),
            protocol="ssl" if self._job.tls else "tcp",
            dialogs=_to_lua([[render(step.send, {}) for step in each] for each in self._dialogs if each]),
            pages=_to_lua(self._pages),
        ).encode()

    def list_denied(self, replies: Mapping[str, bytes]) -> list[str]:
        """Return the check that the service denied in its own protocol, if any."""
        for number, step in enumerate(self._dialogs[0] if self._dialogs else (), 1):
            reply = replies.get(f"1.{number}")
            if reply is not None and search(step.expect, reply) is not None:
                continue
            if self._check is None or reply is None or search(step.rejected, reply) is not None:
                break
            # A disconnect counts only if the service answers another request.
            control = self._check.control and search(self._check.control.expect, replies.get("2.1", b""))
            is_denied = search(step.denied, reply) is not None and (reply or control is not None)
            return [self._check.id] if is_denied else []
        return []

    def list_answers(self, replies: Mapping[str, bytes], *, is_found: bool) -> list[HttpAnswer]:
        answers = []
        for number, (path, *_) in enumerate(self._pages, 1):
            url = parse_url(
                f"{'https' if self._job.tls else 'http'}://{self._job.url_host}:{self._job.port}{path}"
            )
            key = finding_key(translate_id("nmap", "http-git"), str(url)) if path == _GIT_FILE else None
            answers.append(HttpAnswer(url, replies.get(f"page {number}", b""), key))
        if not is_found:
            return answers
        # Only the site becomes the witness, and only if no block has begun since the script read the file.
        return answers[:2] if answers[2].message.split(b" ")[1:2] == [b"200"] else []


def _select_scripts(job: ToolJob, options: ToolOptions) -> list[str]:
    scripts = list(SERVICE_SCRIPTS.get(job.service or "", ()))
    if job.service == "http" and options.words("exclude_paths"):
        scripts.clear()
    elif job.service == "http" and options.flag("default_logins", default=False):
        scripts.append("http-default-accounts")
    scripts += TLS_SCRIPTS if job.tls else ()
    return [each for each in scripts if each not in _list_withheld(job, options)]


def _list_withheld(job: ToolJob, options: ToolOptions) -> list[str]:
    scripts = (*SERVICE_SCRIPTS.get(job.service or "", ()), *(TLS_SCRIPTS if job.tls else ()))
    return [] if options.is_intrusive else [each for each in scripts if each not in _HARMLESS_SCRIPTS]


def _skip_reason(job: ToolJob, options: ToolOptions) -> str | None:
    return None if _select_scripts(job, options) else "nmap's HTTP scripts ignore 'exclude_paths'."


def run_scripts(job: ToolJob, options: ToolOptions, context: ToolContext) -> tuple[Command, OutputReader]:
    """Return the nmap command for a job, and a parser for its output."""
    port, scripts = require_port(job), _select_scripts(job, options)
    authority = job.url_host if port == (443 if job.tls else 80) else f"{job.url_host}:{port}"
    arguments = (
        # The plus sign runs a script whatever the port number, which saves detecting the protocol again.
        *("--script", ",".join(f"+{script}" for script in scripts)),
        *("--script", f"{context.folder}/witness.nse"),
        # A normalized host has no quotes. Given only an address, nmap follows no redirect to another host.
        *("--script-args", f"smbport={port},http.host='{authority}',tls.servername='{job.host}'"),
        # On an unusual port, scripts use TLS only if nmap has detected it.
        *(("-sV", "--version-light") if job.tls and job.service in SERVICE_SCRIPTS and port != 443 else ()),
    )
    command = nmap.build_command(require_address(job), str(port), options, *arguments)
    controls = _Controls(job, scripts)
    reader = _ScriptReader(job, scripts, _list_withheld(job, options), controls)
    return replace(command, files={"witness.nse": controls.build_script()}), reader


class _ScriptReader(nmap.NmapXmlReader):
    def __init__(
        self, job: ToolJob, scripts: Sequence[str], withheld: Sequence[str], controls: _Controls
    ) -> None:
        super().__init__(require_address(job), str(job.port))
        self._target = ScriptTarget(job.host, job.port, is_tls=bool(job.tls))
        self._scripts = scripts
        self._withheld = withheld
        self._failed: list[str] = []
        self._is_open = False
        self._controls = controls
        self._replies: dict[str, bytes] = {}
        self._outputs: dict[str, str] = {}
        self._witness: dict[str, str] = {}

    def _on_element(self, element: Element, ancestors: Sequence[Element]) -> None:
        if element.tag == "port":
            self._is_open = element.find("state[@state='open']") is not None
        elif element.tag != "script":
            super()._on_element(element, ancestors)
        elif "Script execution failed" in element.get("output", ""):
            self._failed.append(element.get("id", ""))
        elif element.get("id") == "witness":
            self._replies = {each.get("key", ""): bytes.fromhex(each.text or "") for each in element}
        else:
            self._outputs[element.get("id", "")] = element.get("output", "")
            for record in read_findings(element, self._target):
                self._records.append(record)
                if url := parse_finding_record(record).url:
                    self._witness |= dict.fromkeys(
                        ("/", finding_key(str(record["check"]), url)), UNIDENTIFIED
                    )

    def conclude(self, result: ProcessResult) -> ToolOutcome:
        outcome = super().conclude(result)
        if outcome.complete and not self._is_open:
            return ToolOutcome(reason=JobReason.UNREACHABLE, note="nmap did not find the port open.")
        if self._failed:
            note = f"These scripts failed: {', '.join(self._failed)}."
            outcome = replace(outcome, complete=False, reason=JobReason.INCOMPLETE, note=note)
        elif self._withheld and outcome.complete:
            outcome = replace(
                outcome, reason=JobReason.WITHHELD, note=f"Not run: {', '.join(self._withheld)}."
            )
        verified = self._controls.list_denied(self._replies) + [
            translate_id("nmap", script)
            for script, (source, pattern) in _NEGATIVES.items()
            if script in self._scripts and re.search(pattern, self._outputs.get(source, ""), re.DOTALL)
        ]
        witnessed = ["http-git"]
        if (name := self._replies.get("certificate")) is not None:
            self._witness["the certificate"] = f"for '{name.decode(errors='replace'):.255}'"
            witnessed += TLS_SCRIPTS
        coverage = {
            "host": self._target.host,
            "port": self._target.port,
            "checks": verified + [translate_id("nmap", each) for each in self._scripts if each in witnessed],
            "verified": verified,
            "witness": self._witness,
        }
        answers = self._controls.list_answers(self._replies, is_found="http-git" in self._outputs)
        return replace(outcome, coverage=coverage, answers=tuple(answers))


ADAPTER: Final = Adapter(
    programs=(nmap.PROGRAM,),
    schema={**nmap.TIMING_OPTIONS, "default_logins": FLAG, "exclude_paths": EXCLUDE_PATHS},
    execution=PerJob((run_scripts,)),
    skip_reason=_skip_reason,
)

TOOL: Final = Tool(
    "nmapcheck",
    Category.VULNERABILITIES,
    FanOut.SERVICES,
    ADAPTER,
    lab=GIT_REPOSITORY,
    timeout_s=300,
    parallelism=12,
    min_batch=12,
    large_max_batch=50,
    rate_control=RateControl.UNSUPPORTED,  # Scripts ignore --max-rate.
    accepts=lambda spec, _config: (
        spec["tls"] or spec["service"] in (("http",) if spec.get("site_only") else SERVICE_SCRIPTS)
    ),
    confirms_passes=False,
    web_context=("known_findings",),
)
