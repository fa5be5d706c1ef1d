"""Which hosts a ranking counts as one machine, and what it calls them."""

from uuid import NAMESPACE_DNS, UUID, uuid5

import pytest
from hypothesis import given
from hypothesis import strategies as st

from runlane.inventory.lists.machines import RankedHost, Risk, rank_machines

SEVERITIES = {"redis": "critical", "env": "critical", "git": "high", "tls": "medium", "hsts": "low"}
"""By the start of a finding's name. `tls` is the proxy's, and every other is of a server."""


def key(name: str) -> UUID:
    return uuid5(NAMESPACE_DNS, name)


def host(value: str, findings: str = "", *, alias_of: str = "", at: str = "") -> RankedHost:
    return RankedHost(
        key(value),
        value,
        [key(each) for each in findings.split()],
        [key(each) for each in findings.split() if each != "tls"],
        key(alias_of) if alias_of else None,
        [key(each) for each in at.split()],
    )


RISKS = {
    key(f"{name}{suffix}"): Risk(severity, is_exploited=suffix == "!")
    for name, severity in SEVERITIES.items()
    for suffix in ("", "2", "!")
}
A, B = "10.0.0.1", "10.0.0.2"
CASES = {
    "name, alias and address": (
        [host(A, "redis"), host("c.test", "redis", alias_of="db.test", at=A), host("db.test", "redis", at=A)],
        [("db.test c.test 10.0.0.1", 1)],
    ),
    "each with a finding of its own": (
        [host(A, "hsts"), host("c.test", "hsts2", alias_of="db.test", at=A), host("db.test", "env", at=A)],
        [("db.test c.test 10.0.0.1", 3)],
    ),
    "only the address was scanned": ([host(A, "redis"), host("db.test", at=A)], [("db.test 10.0.0.1", 1)]),
    "a name made from the address": (
        [host("ip-10-0-0-1.test", "redis hsts"), host("orders.example.test", "redis")],
        [("orders.example.test ip-10-0-0-1.test", 2)],
    ),
    "names on one certificate": ([host("a.test", "tls"), host("b.test", "tls")], [("a.test b.test", 1)]),
    "sites behind a CDN": (
        [host("a.test", "tls git", at=A), host("b.test", "tls env", at=A), host(A, "tls")],
        [("b.test", 2), ("a.test", 2), (A, 1)],
    ),
    "sites behind a balancer": (
        [
            host("lb.test", "hsts"),
            host("a.test", "git", alias_of="lb.test"),
            host("b.test", "env", alias_of="lb.test"),
        ],
        [("b.test", 1), ("a.test", 1), ("lb.test", 1)],
    ),
    "a shared address is not named after one site": (
        [host(A, "hsts"), host("a.test", "git", at=A), host("b.test", at=A)],
        [("a.test", 1), (A, 1)],
    ),
    "exploited first": ([host(A, "env env2"), host(B, "hsts!")], [(B, 1), (A, 2)]),
}


@pytest.mark.parametrize("name", CASES)
def test_hosts_are_ranked_as_machines(name: str) -> None:
    hosts, expected = CASES[name]
    ranked = rank_machines(hosts, RISKS)
    assert [(" ".join(each.hosts), sum(each.severities.values())) for each in ranked] == expected


@pytest.mark.ci
@given(st.data())
def test_every_host_and_finding_is_in_the_ranking_whatever_the_order(data: st.DataObject) -> None:
    names = ["a.test", "b.test", "c.test", "d.test"]
    findings = st.lists(st.sampled_from(list(SEVERITIES)), max_size=2).map(" ".join)
    hosts = [host(each, data.draw(findings)) for each in (A, B)] + [
        host(
            each,
            data.draw(findings),
            alias_of=data.draw(st.sampled_from(["", *names])),
            at=data.draw(st.sampled_from(["", A, B, f"{A} {B}"])),
        )
        for each in names
    ]
    ranked = rank_machines(hosts, RISKS)

    assert ranked == rank_machines(data.draw(st.permutations(hosts)), RISKS)
    for each in filter(lambda each: each.findings, hosts):
        [machine] = [machine for machine in ranked if each.value in machine.hosts]
        own = {finding for other in hosts if other.value in machine.hosts for finding in other.findings}
        assert sum(machine.severities.values()) == len(own)
