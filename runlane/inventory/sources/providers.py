"""One reader per kind of source. A reader yields all of the source's records, or raises an error."""

from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final
from urllib.parse import quote, urlsplit
from uuid import UUID

import httpx2
from pydantic import BaseModel, RootModel, ValidationError

from runlane.clients import downloads
from runlane.clients.egress_policy import EgressPolicy
from runlane.core.hosts import is_under
from runlane.core.offload import LimitExceeded, run_in_child, run_in_thread
from runlane.inventory.sources import zone_files
from runlane.inventory.sources.model import (
    ERROR_CODE,
    HOST,
    MAX_FILE_BYTES,
    ZONE,
    Record,
    check_size,
    fail,
)
from runlane_sdk.errors import TransientError

MAX_RESPONSE_BYTES: Final = 64 * 1024**2
REQUEST_TIMEOUT_S: Final = 120.0
MAX_PARSE_CPU_S: Final = 120.0


@dataclass(frozen=True, slots=True)
class Provider:
    """A source's settings and credential, and an HTTP client that obeys the egress rules."""

    workspace_id: UUID
    client: httpx2.AsyncClient
    policy: EgressPolicy
    ca_file: str
    url: str
    zones: Sequence[str]
    regions: Sequence[str]
    is_internal: bool
    secret: str = field(repr=False)
    file: bytes | None = field(repr=False)

    async def get[ModelT: BaseModel](
        self, path: str, model: type[ModelT], headers: Mapping[str, str]
    ) -> ModelT:
        """Request JSON from below `url`. A redirect is not followed, since it would get the credential."""
        url, peer = self.url.rstrip("/") + path, urlsplit(self.url).netloc
        async with (
            downloads.network_deadline(peer, REQUEST_TIMEOUT_S),
            self.client.stream("GET", url, headers=dict(headers), timeout=REQUEST_TIMEOUT_S) as response,
        ):
            if headers and response.status_code in (400, 401, 403):
                raise refused(peer, f"HTTP {response.status_code}")
            body = await downloads.read_body(response, peer, MAX_RESPONSE_BYTES)
        try:
            return await run_in_thread(self.workspace_id, lambda: model.model_validate_json(body))
        except ValidationError:
            raise incomplete(peer, "a response is cut off or has an unexpected format") from None

    async def read_file(self) -> str:
        content = self.file
        if content is None:
            content = await downloads.download(self.url, self.policy, self.ca_file, MAX_FILE_BYTES)
        return zone_files.decode(content)

    def select_zones[ItemT](self, available: Iterable[tuple[str, ItemT]]) -> list[tuple[str, ItemT]]:
        """Return the `(name, item)` pairs of the chosen zones, or else of all but reverse zones."""
        named = [(name.lower().removesuffix("."), item) for name, item in available]
        if missing := sorted(set(self.zones) - {name for name, _ in named}):
            raise fail(
                f"The provider shows no zone {missing[0]}. Check the name and the credential's rights."
            )
        chosen = [
            (name, item)
            for name, item in named
            if (name in self.zones if self.zones else "." in name and not is_under(name, "arpa"))
        ]
        if not chosen:
            raise fail("The provider shows no zones. Check the credential's rights.")
        return chosen


def refused(peer: str, reason: str) -> Exception:
    return fail(f"{peer} refused the request ({reason}). Check the source's secret and its read access.")


def incomplete(peer: str, reason: str) -> Exception:
    return TransientError(f"The list from {peer} is incomplete: {reason}.", code=ERROR_CODE)


async def read_zone_file(provider: Provider) -> AsyncIterator[Record]:
    parse = partial(zone_files.parse_zone, await provider.read_file(), next(iter(provider.zones), None))
    try:
        # A short `$GENERATE` line can take any amount of time.
        records = await run_in_child(parse, cpu_limit_s=MAX_PARSE_CPU_S)
    except LimitExceeded as error:
        raise fail(f"Reading the zone file needs {error}. Split it.") from None
    for record in _require_any(records):
        yield record


async def read_list(provider: Provider) -> AsyncIterator[Record]:
    parse = partial(zone_files.parse_list, await provider.read_file())
    for record in _require_any(await run_in_thread(provider.workspace_id, parse)):
        yield record


def _require_any(records: list[Record]) -> list[Record]:
    if not records:
        raise fail("The file lists nothing. If that is intended, delete the source.")
    return records


class _Zone(BaseModel):
    id: str
    name: str


class _PowerDnsRecord(BaseModel):
    content: str
    disabled: bool = False


class _PowerDnsRecordSet(BaseModel):
    name: str
    type: str
    records: list[_PowerDnsRecord]


class _PowerDnsZone(BaseModel):
    rrsets: list[_PowerDnsRecordSet]


async def read_powerdns(provider: Provider) -> AsyncIterator[Record]:
    """Source: PowerDNS Authoritative Server, "HTTP API: Zones"."""
    path, headers = "/api/v1/servers/localhost/zones", {"X-API-Key": provider.secret}
    zones = await provider.get(f"{path}?dnssec=false", RootModel[list[_Zone]], headers)
    for name, zone_id in provider.select_zones((each.name, each.id) for each in zones.root):
        zone = await provider.get(f"{path}/{quote(zone_id, safe='=')}", _PowerDnsZone, headers)
        if not any(each.type == ZONE for each in zone.rrsets):  # A secondary before its first transfer.
            raise incomplete("PowerDNS", f"zone {name!r:.100} has no SOA record")
        for each in zone.rrsets:
            for record in each.records:
                if not record.disabled:
                    yield Record(each.name, each.type, record.content)


class _CloudflareRecord(_Zone):
    type: str
    content: str = ""


class _CloudflareTotal(BaseModel):
    total_count: int


class _CloudflarePage[ItemT](BaseModel):
    result: list[ItemT]
    result_info: _CloudflareTotal


async def read_cloudflare(provider: Provider) -> AsyncIterator[Record]:
    """Source: Cloudflare API, "List Zones" and "List DNS Records"."""
    headers = {"Authorization": f"Bearer {provider.secret}"}

    async def list_all[CloudflareT: _Zone](
        path: str, model: type[_CloudflarePage[CloudflareT]]
    ) -> list[CloudflareT]:
        found: dict[str, CloudflareT] = {}
        totals, number = set(), 0
        while True:
            before, number = len(found), number + 1
            page = await provider.get(f"{path}&page={number}", model, headers)
            found |= {each.id: each for each in page.result}
            totals.add(page.result_info.total_count)
            check_size(len(found))
            # If the total changes, a record may have moved to a page that was already read.
            if totals == {len(found)}:
                return list(found.values())
            if len(found) == before:
                raise incomplete("Cloudflare", f"it announced {max(totals)} entries and sent {len(found)}")

    zones = await list_all("/zones?per_page=50", _CloudflarePage[_Zone])
    for name, zone_id in provider.select_zones((each.name, each.id) for each in zones):
        yield Record(name, ZONE)
        path = f"/zones/{quote(zone_id, safe='')}/dns_records?per_page=5000"
        for record in await list_all(path, _CloudflarePage[_CloudflareRecord]):
            yield Record(record.name, record.type, record.content)


class _Certificate(BaseModel):
    name_value: str


async def read_certificate_logs(provider: Provider) -> AsyncIterator[Record]:
    """Yield the names under each zone that unexpired certificates have, according to crt.sh."""
    for zone in provider.zones:
        path = f"/?q=%25.{zone}&output=json&exclude=expired&deduplicate=Y"
        certificates = await provider.get(path, RootModel[list[_Certificate]], {})
        names = {
            name.removeprefix("*.") for each in certificates.root for name in each.name_value.lower().split()
        }
        for name in names:
            if is_under(name, zone) and "@" not in name:
                yield Record(name, HOST)


Reader = Callable[[Provider], AsyncIterator[Record]]
