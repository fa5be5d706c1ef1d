"""Mail policies and the targets of MX and NS records, against NSD, Unbound and nginx."""

import base64
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicNumbers
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from runlane.core.hosts import is_under
from runlane.scanning.probes import dns_targets, dnscheck, dnsprobe, mail_policies
from tests.support.ports import free_port
from tests.support.scanner.probe_servers import run_job
from tests.support.scanner.reproduction import find_unproven
from tests.support.servers.certificates import nginx_certificate
from tests.support.servers.daemons import require_program, run_daemon, run_nsd
from tests.support.servers.nginx import run_nginx, write_files

PARENT, PROVIDER, RECURSIVE, WEB = (f"127.0.4.{number}" for number in range(1, 5))


def encode_key(bits: int, form: PublicFormat = PublicFormat.SubjectPublicKeyInfo) -> str:
    key = RSAPublicNumbers(65_537, 2**bits - 1).public_key()
    text = base64.b64encode(key.public_bytes(Encoding.DER, form)).decode()
    return f'{text[:200]}" "{text[200:]}' if text[200:] else text


DKIM = [
    (f"v=DKIM1; k=rsa; p={encode_key(2_048)}", ""),
    (f"v=DKIM1; k=rsa; p={encode_key(512)}", "dkim-weak-key"),
    (f"k=rsa; p={encode_key(768, PublicFormat.PKCS1)}", "dkim-weak-key"),
    (f"v=DKIM1; t=s; p={encode_key(1_024)}", "dkim-short-key"),
    (f"v=DKIM1; k=ed25519; t=s:y; p={'A' * 43}=", "dkim-testing"),
    ("v=DKIM1; t=y; p=", ""),
    ("v=DKIM1; p=not a key", ""),
]
SPF = {
    "v=spf1 mx ip4:192.0.2.0/24 ip6:2001:db8::/32 include:_spf.corp.test -all": "",
    'v=spf1 a:mx.corp.test/24 exists:%{i}.corp.test " "~all exp=why.corp.test': "",
    "v=spf1 redirect=_spf.corp.test": "",
    "v=spf1 -include:_open.corp.test -all +all": "",
    "v=spf1 mx +all": "spf-allows-anyone",
    "V=SPF1 ALL": "spf-allows-anyone",
    "v=spf1 ip4:0.0.0.0/1 ip4:128.0.0.0/1 -all": "spf-allows-anyone",
    "v=spf1 include:_open.corp.test -all": "spf-allows-anyone",
    "v=spf1 redirect=_open.corp.test": "spf-allows-anyone",
    "v=spf1 include:spf.lapsed.test -all": "spf-allows-anyone",
    "v=spf1 a:out.lapsed.test -all": "spf-allows-anyone",
    "v=spf1 mx ?all": "spf-missing",
    "v=spf1 mx": "spf-missing",
    "v=spf10 -all": "spf-missing",
    'v=spf1 -all"\nLABEL TXT "v=spf1 mx -all': "spf-invalid",
    "v=spf1 ip4:192.0.2.300 -all": "spf-invalid",
    "v=spf1 inlcude:_spf.corp.test -all": "spf-invalid",
    "v=spf1 include:mx.corp.test -all": "spf-invalid",
    "v=spf1 include:LABEL.corp.test -all": "spf-invalid",
    f"v=spf1 {'mx ' * 11}-all": "spf-invalid",
    "v=spf1 a:gone1.corp.test mx:gone2.corp.test -all": "",
    "v=spf1 a:gone1.corp.test mx:gone2.corp.test a:gone3.corp.test -all": "spf-invalid",
}
DMARC = {
    'TXT "v=DMARC1; p=quarantine; pct=100; rua=mailto:a@corp.test"': "",
    "CNAME _dmarc": "",
    'TXT "unrelated"': "",  # The parent's record applies.
    'TXT "v=DMARC1; p=none"': "dmarc-not-enforced",
    'TXT "v=DMARC1; p=reject; sp=none"': "",  # It counts only in the record of a registered domain.
    'TXT "v=DMARC1; p=reject; pct=0"': "dmarc-not-enforced",
    'TXT "v=DMARC1; p=block"': "dmarc-missing",
}
POLICY = r"return 200 'version: STSv1\r\nmode: %s\r\nmx: %s\r\nmax_age: 86400\r\n';"
MTA_STS = {
    "good": POLICY % ("enforce", "*.corp.test"),
    "testing": POLICY % ("testing", "mx.corp.test"),
    "unlisted": POLICY % ("enforce", "old.corp.test"),
    "moved": "return 301 /policy;",
    "misnamed": POLICY % ("enforce", "mx.corp.test"),
    "down": "return 503;",
}
RECORDS = f"""
    mx A 192.0.2.1
    text TXT "no address"
    gone-alias CNAME mx.lapsed.test.
    _spf TXT "v=spf1 ip4:192.0.2.1 ~all"
    _open TXT "v=spf1 +all"
    _dmarc TXT "v=DMARC1; p=reject"
    null MX 0 .
    backup MX 10 mx
    backup MX 20 mx.lapsed.test.
    aliased MX 10 gone-alias
    deleted MX 10 gone
    addressless MX 10 text
    hostless MX 10 mx
    _mta-sts.hostless TXT "v=STSv1; id=1"
    dns A {PROVIDER}
    healthy NS dns
    half NS dns
    half NS ns.lapsed.test.
    lapsed NS ns.lapsed.test.
    removed NS gone
    lame NS dns
    abandoned NS dns.bare.test.
    rotated MX 10 mx
    s1._domainkey.rotated CNAME k1._domainkey.dkim1
    signer MX 10 mx
    s1._domainkey.signer CNAME s1.lapsed.test.
    _dmarc.signer TXT "v=DMARC1; p=reject; rua=mailto:a@corp.test,mailto:b@in.lapsed.test"
    retired MX 10 mx
    s1._domainkey.retired CNAME gone.bare.test.
    _dmarc.retired TXT "v=DMARC1; p=reject; rua=mailto:a@in.bare.test"
    cancelled NS ns1.digitalocean.com.
    pair MX 10 mx.lapsed.test.
    pair MX 20 mx.expired.test.
    pair TXT "v=spf1 include:spf.other.test -all"
"""


def build_zone() -> str:
    lines = [
        f'spf{n} MX 10 mx\nspf{n} TXT "{text}"'.replace("LABEL", f"spf{n}") for n, text in enumerate(SPF)
    ]
    lines += [f"dmarc{n} MX 10 mx\n_dmarc.dmarc{n} {record}" for n, record in enumerate(DMARC)]
    lines += [f'{n} MX 10 mx\n_mta-sts.{n} TXT "v=STSv1; id=1"\nmta-sts.{n} A {WEB}' for n in MTA_STS]
    lines += [f'dkim{n} MX 10 mx\nk1._domainkey.dkim{n} TXT "{text}"' for n, (text, _) in enumerate(DKIM)]
    return "\n".join([RECORDS, *lines])


@pytest.fixture(scope="module")
def resolver(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Serve the parent zones and a provider's zones. Both use one port, which stands for port 53."""
    port, https = free_port("0.0.0.0"), free_port(WEB)  # noqa: S104
    parent, provider, web = map(tmp_path_factory.mktemp, ("parent", "provider", "web"))
    zones = {
        "test": "corp NS ns1.corp",
        "corp.test": build_zone(),
        "bare.test": f"dns A {PROVIDER}",
        "default._domainkey.rotated.corp.test": None,
    }
    sites = "".join(
        f"server {{ listen {WEB}:{https} ssl; server_name mta-sts.{name}.corp.test; {rule}"
        f"{nginx_certificate(web, f'mta-sts.{name}.corp.test'.replace('misnamed', 'other'))} }}"
        for name, rule in MTA_STS.items()
    )
    with ExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setattr(dns_targets, "DNS_PORT", port)
        patch.setattr(mail_policies, "POLICY_PORT", https)
        patch.setattr("runlane.scanning.probes.web.RETRY_DELAY_S", 0)
        stack.enter_context(run_nginx(web, sites))
        children = dict.fromkeys(("healthy.corp.test", "half.corp.test"), "")
        stack.enter_context(run_nsd(provider, (PROVIDER, port), children))
        yield stack.enter_context(
            run_nsd(parent, (PARENT, port), zones | {"digitalocean.com": f"ns1 A {PROVIDER}"})
        )


@pytest.fixture(scope="module")
def recursive(resolver: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Run Unbound, which fails for a zone without working servers instead of showing its delegation."""
    folder, port = tmp_path_factory.mktemp("unbound"), free_port(RECURSIVE)
    config = f"""server: interface: {RECURSIVE}@{port} username: "" chroot: "" pidfile: "" use-syslog: no
        directory: ""
        do-ip6: no do-not-query-localhost: no module-config: iterator local-zone: test. nodefault
        access-control: 127.0.0.0/8 allow outgoing-interface: {RECURSIVE} tcp-upstream: yes
        stub-zone: name: corp.test stub-addr: {resolver.replace(":", "@")}
        stub-zone: name: . stub-addr: {resolver.replace(":", "@")}
        stub-zone: name: test stub-addr: {resolver.replace(":", "@")}
    """
    write_files(folder, {"unbound.conf": config})
    with run_daemon([require_program("unbound"), "-d", "-c", "unbound.conf"], folder, (RECURSIVE, port)):
        yield f"{RECURSIVE}:{port}"


async def check(resolver: str, label: str, only: str, **target: object) -> tuple[str, Any]:
    """Return the findings, and the job's result. `label` is below corp.test unless it has a dot."""
    host = label if "." in label else f"{label}.corp.test"
    records, done = await run_job(
        dnscheck.run_job, {"host": host, **target}, resolver=resolver, only=only.split()
    )
    assert not await find_unproven(records)
    return " ".join(str(record["check"]) for record in records), done


@pytest.mark.parametrize(("number", "text"), list(enumerate(SPF)))
async def test_spf(resolver: str, number: int, text: str) -> None:
    found, done = await check(resolver, f"spf{number}", "spf-allows-anyone spf-invalid spf-missing")

    assert (found, len(done.coverage["checks"])) == (SPF[text], 3)


@pytest.mark.parametrize(("number", "record"), list(enumerate(DMARC)))
async def test_dmarc(resolver: str, number: int, record: str) -> None:
    found, done = await check(resolver, f"dmarc{number}", "dmarc-missing dmarc-not-enforced")

    assert (found, len(done.coverage["checks"])) == (DMARC[record], 2)


@pytest.mark.parametrize("number", range(len(DKIM)))
async def test_dkim(resolver: str, number: int) -> None:
    found, done = await check(resolver, f"dkim{number}", "dkim-short-key dkim-testing dkim-weak-key")

    assert (found, len(done.coverage["checks"])) == (DKIM[number][1], 3)


@pytest.mark.parametrize("only", ["dkim-claimable-key", "dmarc-claimable-reports"])
async def test_record_is_claimable_only_in_an_unregistered_domain(resolver: str, only: str) -> None:
    found, done = await check(resolver, "retired", only)

    assert (found, done.coverage["checks"]) == ("", [only])
    assert (await check(resolver, "signer", only))[0] == only


async def test_failed_dkim_lookup_hides_no_finding_and_passes_no_check(resolver: str) -> None:
    found, done = await check(resolver, "rotated", "dkim-testing dkim-weak-key")

    assert (found, done.coverage["checks"], done.reason) == ("dkim-weak-key", ["dkim-weak-key"], "incomplete")


@pytest.mark.parametrize(
    ("label", "expected"),
    [("bare.test", "dmarc-missing spf-missing"), ("null", "spf-missing"), ("mx", ""), ("_spf", "")],
)
async def test_only_mail_domains_need_policies(resolver: str, label: str, expected: str) -> None:
    assert (await check(resolver, label, "dmarc-missing mta-sts-missing spf-missing"))[0] == expected


@pytest.mark.parametrize(
    ("label", "expected"),
    [
        ("good", ""),
        ("backup", "mta-sts-missing"),
        *(
            (label, "mta-sts-not-enforced")
            for label in ("testing", "unlisted", "moved", "misnamed", "hostless")
        ),
    ],
)
async def test_mta_sts(resolver: str, label: str, expected: str) -> None:
    found, done = await check(resolver, label, "mta-sts-missing mta-sts-not-enforced")

    assert (found, len(done.coverage["checks"])) == (expected, 2)


@pytest.mark.parametrize(("label", "is_exact"), [("down", False), ("testing", True)])
async def test_policy_that_was_not_read_is_inconclusive(resolver: str, label: str, is_exact: bool) -> None:
    found, done = await check(resolver, label, "mta-sts-not-enforced", is_exact=is_exact)

    assert (found, done.coverage["checks"], done.reason) == ("", [], "incomplete")


@pytest.mark.parametrize(
    ("label", "expected"),
    [
        ("good", ""),
        ("null", ""),
        ("backup", "dangling-mx"),
        ("aliased", "dangling-mx"),
        ("deleted", "stale-mx"),
        ("addressless", "stale-mx"),
    ],
)
async def test_mail_servers(resolver: str, label: str, expected: str) -> None:
    found, done = await check(resolver, label, "dangling-mx stale-mx")

    assert (found, len(done.coverage["checks"])) == (expected, 2)


@pytest.mark.parametrize(
    ("label", "expected"),
    [
        ("healthy", ""),
        ("half", "dangling-ns"),
        ("lapsed", "dangling-ns"),
        ("cancelled", "dangling-ns"),
        ("removed", "stale-ns"),
        ("lame", "stale-ns"),
        ("abandoned", "lame-ns"),
    ],
)
async def test_name_servers(resolver: str, label: str, expected: str) -> None:
    found, done = await check(resolver, label, "dangling-ns lame-ns stale-ns")

    assert (found, bool(done.coverage["verified"])) == (expected, not expected)


@pytest.mark.parametrize("server", ["resolver", "recursive"])
async def test_zone_without_servers_is_discovered_and_reported(
    request: pytest.FixtureRequest, server: str
) -> None:
    address, target = request.getfixturevalue(server), {"host": "corp.test", "kind": "domain"}

    records, _ = await run_job(dnsprobe.run_job, target, resolver=address, wordlist=["lapsed"])

    assert {each["name"]: each["records"] for each in records}["lapsed.corp.test"] == {
        "NS": ["ns.lapsed.test."]
    }
    assert (await check(address, "lapsed", "dangling-ns"))[0] == "dangling-ns"


@pytest.mark.parametrize(
    ("label", "names"),
    [
        ("gone-alias", {"dangling-cname": ["lapsed.test"]}),
        ("aliased", {"dangling-mx": ["lapsed.test"]}),
        ("half", {"dangling-ns": ["lapsed.test"]}),
        ("cancelled", {"dangling-ns": ["ns1.digitalocean.com"]}),
        ("signer", {"dkim-claimable-key": ["lapsed.test"], "dmarc-claimable-reports": ["lapsed.test"]}),
        ("pair", {"dangling-mx": ["expired.test", "lapsed.test"], "spf-allows-anyone": ["other.test"]}),
    ],
)
async def test_finding_names_what_could_be_claimed_and_a_later_scan_still_sees_the_reference(
    resolver: str, label: str, names: dict[str, list[str]]
) -> None:
    target = {"host": f"{label}.corp.test", "known_findings": list(names)}

    records, done = await run_job(dnscheck.run_job, target, resolver=resolver, only=list(names))

    assert {each["check"]: each["claimable"] for each in records} == names
    coverage: Any = done.coverage
    for check_id, claimable in names.items():
        references = coverage["references"][check_id]
        assert [name for name in claimable if any(is_under(each, name) for each in references)] == claimable


async def test_repaired_record_shows_what_it_refers_to_now(resolver: str) -> None:
    _, done = await check(resolver, "good", "dangling-mx dkim-claimable-key", known_findings=["dangling-mx"])

    assert done.coverage["references"].keys() == {"dangling-mx"}
    assert "mx.corp.test" in done.coverage["references"]["dangling-mx"]
    assert "good.corp.test" not in done.coverage["references"]["dangling-mx"]
