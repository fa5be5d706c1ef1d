"""Readers of Route 53 zones and of an AWS account's public addresses. They need the extra `aws`.

botocore signs, retries and parses each request, but Runlane's client sends it, so that egress rules apply.
"""

import asyncio
import io
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from types import SimpleNamespace
from typing import Any, Final
from urllib.parse import urlsplit

from runlane.clients import downloads
from runlane.inventory.sources.model import ADDRESS, Record, check_size, fail
from runlane.inventory.sources.providers import (
    MAX_RESPONSE_BYTES,
    REQUEST_TIMEOUT_S,
    Provider,
    incomplete,
    refused,
)

_HOME_REGION: Final = "us-east-1"
_ESCAPE: Final = re.compile(r"\\([0-3][0-7]{2})")
_INVALID_CODES: Final = ("InvalidParameter", "InvalidParameterValue")
_PUBLIC_KEYS: Final = ("PublicIp", "CarrierIp")

_Call = Callable[..., Awaitable[dict[str, Any]]]


async def _connect(provider: Provider, service: str, region: str) -> _Call:
    """Return a function that calls an operation of an AWS service with only the source's credential."""
    try:
        from botocore import awsrequest, config, exceptions, parsers, session
    except ImportError:
        raise fail("The queue worker lacks botocore. Install Runlane with the extra `aws`.") from None
    if not (key := re.fullmatch(r"(\w+):([^:]+)(?::(.+))?", provider.secret)):
        raise fail("The source's secret must have the form ACCESS_KEY_ID:SECRET_ACCESS_KEY[:SESSION_TOKEN].")
    loop = asyncio.get_running_loop()

    async def send(request: Any) -> Any:
        peer, body = urlsplit(request.url).netloc, io.BytesIO()
        async with (
            downloads.network_deadline(peer, REQUEST_TIMEOUT_S),
            provider.client.stream(
                request.method, request.url, headers=dict(request.headers), content=request.body
            ) as response,
        ):
            if response.is_redirect:
                raise refused(peer, f"HTTP {response.status_code}")
            async for chunk in response.aiter_raw():
                if body.write(chunk) and body.tell() > MAX_RESPONSE_BYTES:
                    raise fail(f"{peer} sent more than the limit of {MAX_RESPONSE_BYTES} bytes.")
        raw = SimpleNamespace(stream=lambda: [body.getvalue()])
        return awsrequest.AWSResponse(request.url, response.status_code, response.headers, raw)

    client = await asyncio.to_thread(
        session.Session().create_client,
        service,
        region,
        endpoint_url=provider.url or None,
        aws_access_key_id=key[1],
        aws_secret_access_key=key[2],
        aws_session_token=key[3],
        config=config.Config(retries={"mode": "standard"}, ignore_configured_endpoint_urls=True),
    )
    client.meta.events.register(
        "before-send", lambda request, **_: asyncio.run_coroutine_threadsafe(send(request), loop).result()
    )

    async def call(operation: str, **parameters: object) -> dict[str, Any]:
        try:
            method: Callable[..., dict[str, Any]] = getattr(client, operation)
            return await asyncio.to_thread(method, **parameters)
        except exceptions.ClientError as error:
            code, status = error.response["Error"].get("Code"), error.response["ResponseMetadata"]
            # A compatible endpoint that does not know this parameter hides nothing either.
            is_unknown = code == "UnknownParameter" or (
                code in _INVALID_CODES and "NextToken" not in parameters
            )
            if is_unknown and parameters.pop("IncludeManagedResources", None):
                return await call(operation, **parameters)
            # The message is left out, because it can quote the credential.
            reason = f"{error.operation_name} in {region}: {code!s:.60}"
            is_transient = status.get("RetryAttempts") or status["HTTPStatusCode"] >= 500
            raise (incomplete if is_transient else refused)("AWS", reason) from None
        except parsers.ResponseParserError, exceptions.BotoCoreError:
            raise incomplete("AWS", "a response is cut off or has an unexpected format") from None

    return call


async def _list_all(
    call: _Call, operation: str, key: str, tokens: dict[str, str], **fixed: object
) -> list[Any]:
    """Return the items under `key` of all pages. `tokens` maps a request's parameters to a page's fields.

    botocore's paginators would take a page that lacks its items or its token for the last one.
    """
    items: list[Any] = []
    cursors: list[dict[str, str]] = [{}]
    while True:
        page = await call(operation, **fixed, **cursors[-1])
        cursor = {name: page[field] for name, field in tokens.items() if page.get(field)}
        is_last = not page.get("IsTruncated", cursor)
        if key not in page or (not is_last and cursor in cursors):
            raise incomplete("AWS", f"a page of {operation} lacks its entries or the way to the next")
        items += page[key]
        check_size(len(items))
        if is_last:
            return items
        cursors.append(cursor)


async def read_route53(provider: Provider) -> AsyncIterator[Record]:
    """Yield the records of the public zones, or of the private ones for a source in an internal network."""
    call = await _connect(provider, "route53", _HOME_REGION)
    zones = await _list_all(call, "list_hosted_zones", "HostedZones", {"Marker": "NextMarker"})
    tokens = {f"StartRecord{part}": f"NextRecord{part}" for part in ("Name", "Type", "Identifier")}
    for name, zone in provider.select_zones(
        (each["Name"], each)
        for each in zones
        if each.get("Config", {}).get("PrivateZone", False) == provider.is_internal
    ):
        sets = await _list_all(
            call, "list_resource_record_sets", "ResourceRecordSets", tokens, HostedZoneId=zone["Id"]
        )
        if len(sets) < (total := zone.get("ResourceRecordSetCount", 1)):
            raise incomplete("AWS", f"zone {name!r:.100} has {total} record sets, and it sent {len(sets)}")
        for each in sets:
            owner = _ESCAPE.sub(lambda match: chr(int(match[1], 8)), each["Name"])
            if alias := each.get("AliasTarget"):
                if each["Type"] in ("A", "AAAA", "CNAME"):
                    yield Record(owner, "ALIAS", alias["DNSName"])
            elif "TrafficPolicyInstanceId" in each:
                yield Record(owner, each["Type"])
            for record in each.get("ResourceRecords", ()):
                yield Record(owner, each["Type"], record["Value"])


async def read_addresses(provider: Provider) -> AsyncIterator[Record]:
    """Yield Elastic IPs and the public addresses of network interfaces, in all enabled regions by default."""
    regions = provider.regions
    if not regions:
        call = await _connect(provider, "ec2", _HOME_REGION)
        regions = [each["RegionName"] for each in await _list_all(call, "describe_regions", "Regions", {})]
    for region in regions:
        call = await _connect(provider, "ec2", region)
        elastic = await _list_all(call, "describe_addresses", "Addresses", {})
        found = [each.get(key) for each in elastic for key in _PUBLIC_KEYS]
        for interface in await _list_all(
            call,
            "describe_network_interfaces",
            "NetworkInterfaces",
            {"NextToken": "NextToken"},
            MaxResults=1000,
            IncludeManagedResources=True,  # An account may hide the interfaces that AWS manages for it.
        ):
            parts = (interface, *interface.get("PrivateIpAddresses", ()))
            found += [each.get("Association", {}).get(key) for each in parts for key in _PUBLIC_KEYS]
            found += [each["Ipv6Address"] for each in interface.get("Ipv6Addresses", ())]
        for address in filter(None, found):
            yield Record(address, ADDRESS, region)
