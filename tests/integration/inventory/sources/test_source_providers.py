"""The readers, against real PowerDNS, against moto, and against stand-ins for Cloudflare and crt.sh."""

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

import httpx2
import pytest
from botocore.session import Session

from benchmarks.scan.hosts import CACHE
from runlane.inventory.sources import model
from tests.support.bus.receivers import Received, Reply, receiver, reply
from tests.support.ports import free_port
from tests.support.registry.policy_claims import claim_all_hosts
from tests.support.servers.daemons import require_program, run_daemon
from tests.support.sources import SourceHarness

pytestmark = pytest.mark.integration

KEY = "a-long-api-key"
POWERDNS_SCHEMA = Path("/usr/share/pdns-backend-sqlite3/schema/schema.sqlite3.sql")


def relay(url: str, change: Callable[[Received, bytes], bytes]) -> Callable[[Received], Reply]:
    """Build a proxy that passes each response's body through `change`."""

    def respond(request: Received) -> Reply:
        answer = httpx2.request(
            request.method,
            url + request.target,
            headers=request.headers,
            content=request.body,
            trust_env=False,
            timeout=60,
        )
        return Reply(answer.status_code, change(request, answer.content))

    return respond


@pytest.fixture
def powerdns(tmp_path: Path) -> Iterator[tuple[str, sqlite3.Connection]]:
    program, port = require_program("pdns_server"), free_port()
    if not POWERDNS_SCHEMA.exists():
        pytest.skip("pdns-backend-sqlite3 is not installed.")
    options = (
        f"no-config launch=gsqlite3 gsqlite3-database=zones.db socket-dir=. local-address=127.0.0.1 api=yes "
        f"local-port={free_port()} api-key={KEY} webserver-port={port} security-poll-suffix= disable-syslog"
    )
    with closing(sqlite3.connect(tmp_path / "zones.db")) as database:
        database.executescript(POWERDNS_SCHEMA.read_text())
        database.executescript("""
            INSERT INTO domains (id, name, type) VALUES (1, 'corp.test', 'NATIVE'),
              (2, '10.in-addr.arpa', 'NATIVE');
            INSERT INTO records (domain_id, name, type, content, ttl, disabled) VALUES
              (1, 'corp.test', 'SOA', 'ns.corp.test admin.corp.test 1 60 60 60 60', 60, 0),
              (1, 'www.corp.test', 'AAAA', '2001:db8::1', 60, 0),
              (1, 'off.corp.test', 'A', '192.0.2.1', 60, 1),
              (1, 'old.corp.test', 'CNAME', 'off.corp.test', 60, 0),
              (1, '_dmarc.corp.test', 'TXT', '"v=DMARC1"', 60, 0);""")
        argv = [program, *(f"--{option}" for option in options.split())]
        with run_daemon(argv, tmp_path, ("127.0.0.1", port)):
            yield f"http://127.0.0.1:{port}", database


async def test_powerdns_failures_lose_nothing(
    sources: SourceHarness, powerdns: tuple[str, sqlite3.Connection]
) -> None:
    url, database = powerdns
    is_cut = False
    await sources.set_secret(KEY + "\n")

    def cut(request: Received, body: bytes) -> bytes:
        return body[:-100] if is_cut and "corp.test" in request.target else body

    async with receiver(relay(url, cut)) as proxy:
        source = await sources.save(
            "powerdns", url=f"http://127.0.0.1:{proxy.port}", secret="key", create_targets=True
        )
        assert await sources.list_values("/v1/targets") == ["corp.test"]
        assert await sources.list_hosts() == ["old.corp.test", "www.corp.test"]
        assert await sources.list_hosts(mark="dangling") == ["old.corp.test"]
        is_cut = True
        await sources.assert_fails(source, "a response is cut off")
        is_cut = False
        for secret, error in (
            ("another-key", "refused the request (HTTP 401)"),
            ("two\nlines of text", "one line"),
        ):
            await sources.set_secret(secret)
            await sources.assert_fails(source, error)
        await sources.set_secret(KEY)
        database.executescript("DELETE FROM records")
        await sources.assert_fails(source, "has no SOA record")
        database.executescript("DELETE FROM domains WHERE id = 1")
        await sources.assert_fails(source, "shows no zones")
        await sources.caller.http.delete("/v1/secrets/key")
        await sources.assert_fails(source, "Secret 'key' not found")
    assert {request.method for request in proxy.received} == {"GET"}


@pytest.mark.slow
async def test_powerdns_zone_of_50_000_records(
    sources: SourceHarness, powerdns: tuple[str, sqlite3.Connection]
) -> None:
    url, database = powerdns
    with database:
        database.executemany(
            "INSERT INTO records (domain_id, name, type, content, ttl, disabled) VALUES (1,?,'A',?,60,0)",
            [
                (f"h{number % 5_000}.corp.test", f"10.0.{number >> 8}.{number & 255}")
                for number in range(50_000)
            ],
        )
    await sources.set_secret(KEY)

    source = await sources.save("powerdns", url=url, secret="key", create_targets=True)

    assert (source["status"], source["hosts"], source["outside"]) == ("synced", 5_002, 0)
    assert await sources.api.pool.fetchval("SELECT count(*) FROM source_records WHERE type = 'A'") == 50_000


@pytest.fixture(scope="module")
def moto_url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    program, port = CACHE / "moto/bin/moto_server", free_port()
    if not program.exists():
        pytest.skip("moto is not installed.")
    argv = ["env", "MOTO_EC2_LOAD_DEFAULT_AMIS=false", str(program), "-H", "127.0.0.1", "-p", str(port)]
    with run_daemon(argv, tmp_path_factory.mktemp("moto"), ("127.0.0.1", port)):
        yield f"http://127.0.0.1:{port}"


@pytest.fixture
def moto(moto_url: str) -> str:
    httpx2.post(f"{moto_url}/moto-api/reset", trust_env=False, timeout=60).raise_for_status()
    return moto_url


def call_aws(url: str, service: str, operation: str, **parameters: object) -> Any:
    credentials = {"aws_access_key_id": "a", "aws_secret_access_key": "b"}
    with closing(Session().create_client(service, "us-east-1", endpoint_url=url, **credentials)) as client:
        return getattr(client, operation)(**parameters)


@pytest.mark.slow
async def test_route53_pages_and_failures(sources: SourceHarness, moto: str) -> None:
    zone = call_aws(moto, "route53", "create_hosted_zone", Name="corp.test", CallerReference="a")[
        "HostedZone"
    ]
    private = {"HostedZoneConfig": {"PrivateZone": True}, "VPC": {"VPCRegion": "us-east-1", "VPCId": "vpc-1"}}
    call_aws(moto, "route53", "create_hosted_zone", Name="inner.test", CallerReference="b", **private)
    plain = {"TTL": 60, "ResourceRecords": [{"Value": "192.0.2.1"}]}
    alias = {"AliasTarget": {"HostedZoneId": "Z1", "DNSName": "lb.aws.test.", "EvaluateTargetHealth": False}}
    sets: dict[str, Any] = {f"h{number}": plain for number in range(400)} | {"*.apps": plain, "app": alias}
    changes = [
        {"Action": "CREATE", "ResourceRecordSet": {"Name": f"{name}.corp.test.", "Type": "A", **rest}}
        for name, rest in sets.items()
    ]
    call_aws(
        moto,
        "route53",
        "change_resource_record_sets",
        HostedZoneId=zone["Id"],
        ChangeBatch={"Changes": changes},
    )
    await sources.set_secret("AKIAEXAMPLE:secret/key")
    damage: Callable[[bytes], bytes] = bytes

    async with receiver(
        relay(moto, lambda request, body: damage(body) if "rrset" in request.target else body)
    ) as proxy:
        source = await sources.save(
            "route53", url=f"http://127.0.0.1:{proxy.port}", secret="key", create_targets=True
        )
        assert (source["error"], source["warning"], source["hosts"]) == (None, None, 401)
        assert await sources.list_values("/v1/targets") == ["corp.test"]
        for damage, error in (  # noqa: B007  # The proxy reads it.
            (lambda body: body[:-50], "a response is cut off"),
            (lambda body: body.replace(b"NextRecord", b"Other"), "the way to the next"),
            (lambda body: body.replace(b"<IsTruncated>true", b"<IsTruncated>false"), "and it sent 300"),
        ):
            await sources.assert_fails(source, error)
        await sources.set_secret("only-one-part")
        await sources.assert_fails(source, "must have the form ACCESS_KEY_ID:")


@pytest.mark.slow
async def test_released_aws_address_is_marked_and_no_longer_scanned(
    sources: SourceHarness, moto: str
) -> None:
    kept, released = (call_aws(moto, "ec2", "allocate_address") for _ in range(2))
    started = call_aws(moto, "ec2", "run_instances", ImageId="ami-12345678", MinCount=1, MaxCount=1)
    addresses = [kept["PublicIp"], released["PublicIp"], started["Instances"][0]["PublicIpAddress"]]
    await sources.api.pool.execute("UPDATE workspaces SET allowed_networks = '{127.0.0.0/8}'")
    await sources.set_secret("AKIAEXAMPLE:secret/key")
    source = await sources.save(
        "aws_addresses", "aws", url=moto, secret="key", regions=["us-east-1"], create_targets=True
    )
    await sources.upload(
        "zone_file", f"www.a.test. A {addresses[0]}\nold.a.test. A {addresses[1]}\n", create_targets=True
    )
    assert await sources.list_values("/v1/targets", tag="source:aws") == sorted(addresses)

    call_aws(moto, "ec2", "release_address", AllocationId=released["AllocationId"])
    source = await sources.sync(source)

    assert await sources.list_hosts(mark="released") == [addresses[1]]
    claimed = await claim_all_hosts(sources.api.pool, sources.caller.workspace_id)
    assert {job.spec["host"] for job in claimed.jobs} & set(addresses) == {addresses[0], addresses[2]}
    assert await sources.list_hosts(mark="dangling") == ["old.a.test"]
    with httpx2.Client(trust_env=False) as control:
        control.post(f"{moto}/moto-api/reset-auth", content=b"0").raise_for_status()
        try:
            await sources.assert_fails(
                source, "AWS refused the request (DescribeAddresses in us-east-1: AuthFailure)"
            )
        finally:
            control.post(f"{moto}/moto-api/reset-auth", content=b"inf")


@pytest.mark.slow
async def test_cloudflare_pages_must_add_up(sources: SourceHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    records = [
        {"id": name, "name": f"{name}.corp.test", "type": "A", "content": "192.0.2.1"} for name in "abc"
    ]
    second_page = {"result": records[2:], "result_info": {"total_count": 3}}
    override: Reply | None = None

    def respond(request: Received) -> Reply:
        url = urlsplit(request.target)
        if request.headers["authorization"] != f"Bearer {KEY}":
            return reply({"success": False, "errors": [{"code": 9109}]}, 403)
        if url.path == "/zones":
            return reply({"result": [{"id": "z", "name": "corp.test"}], "result_info": {"total_count": 1}})
        if parse_qs(url.query)["page"] == ["1"]:
            return reply(second_page | {"result": records[:2]})
        return override or reply(second_page)

    await sources.set_secret(KEY)
    async with receiver(respond) as server:
        source = await sources.save("cloudflare", url=f"http://127.0.0.1:{server.port}", secret="key")
        assert await sources.list_names(source) == ["a.corp.test", "b.corp.test", "c.corp.test", "corp.test"]
        for override, error in (  # noqa: B007  # The server reads it.
            (reply(second_page | {"result": []}), "announced 3 entries and sent 2"),
            (reply(second_page | {"result": records[:1]}), "announced 3 entries and sent 2"),
            (reply({"result": [], "result_info": {"total_count": 2}}), "announced 3 entries and sent 2"),
            (reply({"success": False, "result": None}), "unexpected format"),
            (Reply(429), "HTTP 429"),
            (Reply(302, headers={"Location": "/elsewhere"}), "HTTP 302"),
        ):
            await sources.assert_fails(source, error)
        override = None
        monkeypatch.setattr(model, "MAX_RECORDS", 3)
        await sources.assert_fails(source, "more than 3 records")
        await sources.set_secret("another token")
        await sources.assert_fails(source, "refused the request (HTTP 403)")


async def test_certificate_logs_list_only_names_of_the_zone(sources: SourceHarness) -> None:
    certificates = [
        {"name_value": "*.Dev.corp.test\nother.test\nana@mail.corp.test"},
        {"name_value": "a b!.corp.test"},
    ]
    async with receiver(lambda _: reply(certificates)) as server:
        source = await sources.save(
            "certificate_transparency", url=f"http://127.0.0.1:{server.port}", zones=["corp.test"]
        )

    assert await sources.list_names(source) == ["dev.corp.test"]
    assert source["warning"] == "Skipped 1 invalid names, such as 'b!.corp.test'."


@pytest.mark.parametrize("kind", ["powerdns", "route53"])
async def test_each_connection_obeys_the_egress_rules(sources: SourceHarness, kind: str) -> None:
    await sources.set_secret("AKIAEXAMPLE:secret/key")
    response = await sources.caller.http.put(
        "/v1/sources", json={"name": "dns", "kind": kind, "url": "https://a.test", "secret": "key"}
    )
    await sources.api.pool.execute("UPDATE sources SET url = 'http://169.254.169.254'")

    await sources.assert_fails(response.json(), "not allowed for outgoing requests")


@pytest.mark.slow
@pytest.mark.parametrize("knows_managed_resources", [True, False])
async def test_aws_addresses_include_hidden_managed_interfaces(
    sources: SourceHarness, knows_managed_resources: bool
) -> None:
    def respond(request: Received) -> Reply:
        form = parse_qs(request.body.decode())
        if form["Action"] == ["DescribeAddresses"]:
            carrier = b"<addressesSet><item><carrierIp>192.0.2.3</carrierIp></item></addressesSet>"
            return Reply(200, b"<Response>%b</Response>" % carrier)
        wants_managed = form.get("IncludeManagedResources") == ["true"]
        if wants_managed and not knows_managed_resources:
            return Reply(
                400, b"<Response><Errors><Error><Code>UnknownParameter</Code></Error></Errors></Response>"
            )
        items = "".join(
            f"<item><association><publicIp>{address}</publicIp></association></item>"
            for address in ["192.0.2.1", "192.0.2.2"][: 1 + wants_managed]
        )
        return Reply(200, f"<Response><networkInterfaceSet>{items}</networkInterfaceSet></Response>".encode())

    await sources.set_secret("AKIAEXAMPLE:secret/key")
    async with receiver(respond) as server:
        url = f"http://127.0.0.1:{server.port}"
        await sources.save("aws_addresses", "aws", url=url, secret="key", regions=["us-east-1"])

    assert (
        await sources.api.pool.fetchval("SELECT count(*) FROM source_records") == 2 + knows_managed_resources
    )
