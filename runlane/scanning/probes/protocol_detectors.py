"""The TCP checks that fixed requests and patterns cannot express.

Each detector returns the results of its checks, or raises `OSError` if they are inconclusive. It leaves the
proofs of the failed ones in `TcpService.proofs`.
"""

import re
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from typing import Final

from runlane.scanning.probes.excerpts import escape_bytes
from runlane.scanning.probes.exchanges import TcpService, UnexpectedReply
from runlane.scanning.probes.grpc_reflection import check_grpc
from runlane.scanning.probes.network_checks import CheckResults
from runlane.scanning.probes.proofs import join_command
from runlane.scanning.probes.smb import find_guest_share
from runlane.scanning.probes.ssh import check_ssh
from runlane.scanning.tools.checks.model import Exchange, Proof, format_evidence

_MAX_RSYNC_MODULES: Final = 10
_MAX_LDAP_CONTEXTS: Final = 20
_MAX_TELNET_ROUNDS: Final = 10
_TELNET_REFUSALS: Final = {b"\xfb": b"\xff\xfe", b"\xfd": b"\xff\xfc"}  # WILL: DON'T, and DO: WON'T
_PROMPT: Final = Exchange(
    send="{{refusals}}",
    expect=r"^(.*[\x00-\x1f])?(\S+@\S+[: ]\S*|[/~]\S* |\S*sh-[\d.]+)?(?P<shell>[#$]) (\x1b\[6n)?$"
    r"|(?i)^.*(login|user ?name|password): ?$|^(?P<options>.*\xff[\xfb\xfd].)",
)
_LDAP_SEARCH: Final = Exchange(
    send="{{request}}",
    expect=r"^\x30.{1,5}\x02\x01\x01\x64(?P<entry>.*)\x30.{1,5}\x02\x01\x01\x65",
    denied=r"^\x30.{1,5}\x02\x01\x01\x65.{1,5}\x0a\x01[^\x03\x33\x34\x50]",  # not timed out, busy or broken
)


async def _check_ldap(service: TcpService) -> CheckResults:
    """Search each naming context for one entry. The root entry is public by design. Source: RFC 4511."""
    async with service.connect() as channel:

        async def search(base: bytes, attribute: bytes) -> bytes:
            scope = b"\x0a\x01\x02" if base else b"\x0a\x01\x00"
            limits = b"\x0a\x01\x00\x02\x01\x01\x02\x01\x05\x01\x01\x00"  # one entry, five seconds
            query = (
                _ber(4, base) + scope + limits + _ber(0x87, b"objectClass") + _ber(0x30, _ber(4, attribute))
            )
            seen = {"request": _ber(0x30, b"\x02\x01\x01" + _ber(0x63, query))}
            return seen["entry"] if await channel.exchange(_LDAP_SEARCH, seen) else b""

        root = await search(b"", b"namingContexts")
        contexts = re.findall(rb"(?s)\x04.(\w{1,20}=[^\x00-\x1f]{1,120})", root)
        for context in contexts[:_MAX_LDAP_CONTEXTS]:
            if await search(context, b"1.1"):  # "1.1" requests no attributes.
                url = f"{'ldaps' if service.uses_tls else 'ldap'}://{service.endpoint}"
                base = context.decode(errors="replace")
                command = join_command("ldapsearch", "-x", "-H", url, "-b", base, "-z", 1, "1.1")
                service.proofs["ldap-anonymous"] = Proof(
                    f"> SearchRequest for one entry under {escape_bytes(context)}\n< SearchResultEntry ***",
                    f"LDAPTLS_REQCERT=never {command} | cat -v",
                )
                summary = "A search without a login returned an entry under"
                return {"ldap-anonymous": format_evidence(summary, {"evidence": context})}
    if len(contexts) > _MAX_LDAP_CONTEXTS:
        raise UnexpectedReply(f"Only {_MAX_LDAP_CONTEXTS} of {len(contexts)} naming contexts were tried.")
    return {"ldap-anonymous": None}


def _ber(tag: int, content: bytes) -> bytes:
    return bytes([tag, *([0x81] if len(content) > 127 else []), len(content)]) + content


async def _check_shell(service: TcpService) -> CheckResults:
    """Wait for a shell or login prompt, refusing all Telnet options (RFC 854). Nothing is typed."""
    refusals = b""
    async with service.connect() as channel:
        for _ in range(_MAX_TELNET_ROUNDS):
            seen = {"refusals": refusals}
            await channel.exchange(_PROMPT, seen)
            if "options" not in seen:
                *options, prompt = channel.turns
                shown = replace(prompt, pattern=r"(?P<evidence>[#$] )(\x1b\[6n)?$")
                service.proofs["shell-no-auth"] = service.prove([*options, shown])
                return {
                    "shell-no-auth": "A shell prompt appeared without a login." if "shell" in seen else None
                }
            requests = re.findall(rb"(?s)\xff([\xfb\xfd])(.)", seen["options"])
            refusals = b"".join(_TELNET_REFUSALS[verb] + option for verb, option in requests)
    raise UnexpectedReply("The Telnet negotiation did not end.")


async def _check_smb(service: TcpService) -> CheckResults:
    return {"smb-guest-share": await find_guest_share(service)}


async def _check_rsync(service: TcpService) -> CheckResults:
    """Name a listed rsync module that opens without a password. No file is listed or transferred."""

    async def request(module: bytes, expect: str) -> dict[str, bytes] | None:
        variables = {"module": module}
        async with service.connect() as channel:
            await channel.exchange(Exchange(r"^@RSYNCD: \d"), variables)
            exchange = Exchange(expect, r"@RSYNCD: 30.0\n{{module}}\n", "AUTHREQD|@ERROR: (access|Unknown)")
            if not await channel.exchange(exchange, variables):
                return None
            service.proofs["rsync-no-auth"] = service.prove(channel.turns)  # The last request is the proof.
            return variables

    listing = await request(b"", "(?P<modules>.*)@RSYNCD: EXIT")
    lines = listing["modules"].splitlines() if listing else []
    modules = [line.partition(b"\t")[0].strip() for line in lines if b"\t" in line]
    for module in modules[:_MAX_RSYNC_MODULES]:
        if await request(module, "@RSYNCD: OK"):
            return {"rsync-no-auth": format_evidence("Opened without a password", {"evidence": module})}
    if len(modules) > _MAX_RSYNC_MODULES:
        raise UnexpectedReply(f"Only {_MAX_RSYNC_MODULES} of {len(modules)} modules were tried.")
    return {"rsync-no-auth": None}


DETECTORS: Final[Mapping[str, Callable[[TcpService], Awaitable[CheckResults]]]] = {
    "grpc": check_grpc,
    "ldap": _check_ldap,
    "rsync": _check_rsync,
    "shell": _check_shell,
    "smb": _check_smb,
    "ssh": check_ssh,
}
