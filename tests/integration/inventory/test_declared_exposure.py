"""Declarations of intended exposure, held against real servers by real runs."""

import pytest
import pytest_asyncio

from runlane.bridge.bus.audit import AuditContext
from runlane.db.pagination import PageRequest
from runlane.inventory.intents import Rule
from runlane.inventory.lists.queries import InventoryFilter
from runlane.registry.policies import declarations
from runlane.registry.policies.declarations import Choice
from runlane.registry.scans.rescans import get_retest, plan_retest
from runlane.scanning.tools.intent import BYPASS_CHECK, LOGIN_CHECK, PORT_CHECK
from runlane_sdk import Scope
from tests.support.registry.real_estate import ZONE, Host, build_definition, open_estate
from tests.support.servers.nginx import run_nginx, write_files
from tests.support.time_travel import pass_days

pytestmark = [pytest.mark.integration, pytest.mark.slow]

LOGIN = "auth_basic staff; auth_basic_user_file /dev/null;"
FILES = {
    "index.html": "<title>Reports</title><p>Revenue by month</p><a href=/docs/>Docs</a>",
    "docs/index.html": "<title>Docs</title><p>How to read the reports</p>",
}
FINDINGS = """
SELECT v.id, v.check_id, v.port, v.status, v.status_reason,
  array_agg(DISTINCT split_part(a.value, '.', 1)) AS hosts
FROM vulnerabilities v JOIN finding_locations l ON l.finding_id = v.id JOIN assets a ON a.id = l.asset_id
GROUP BY v.id
"""


def web(**ports):
    """Serve `FILES` on each port, given as `p80`, under its nginx rules."""

    def start(folder, address):
        write_files(folder / "www", FILES)
        servers = "".join(
            f"server {{ listen {address}:{port[1:]}; {rules} }}" for port, rules in ports.items()
        )
        return run_nginx(folder, f"root www; default_type text/html; {servers}")

    return Host([start])


class Company:
    def __init__(self, estate):
        self.estate, self.pool, self.workspace_id = estate, estate.harness.pool, estate.harness.workspace_id

    async def call(self, function, *arguments):
        async with self.pool.acquire() as conn, conn.transaction():
            return await function(conn, self.workspace_id, *arguments)

    async def declare(self, scope, ports=None, public_paths=None):
        rule = Rule(ports, public_paths is not None, public_paths or [])
        return await self.call(declarations.set_declaration, scope, None, rule, AuditContext())

    async def decide(self, label, port, choice):
        filters = InventoryFilter(Scope(hosts=[f"{label}.{ZONE}"]), port=[port])
        (row,) = (await self.call(declarations.list_open_ports, filters, PageRequest(10))).items
        await self.call(declarations.decide, [row.id], choice, AuditContext())

    async def tag(self, *labels):
        hosts = [f"{label}.{ZONE}" for label in labels]
        await self.pool.execute(
            "UPDATE assets SET tags = CASE WHEN value = ANY ($1) THEN '{staff}'::text[] ELSE '{}' END", hosts
        )

    async def scan(self, **options):
        await pass_days(self.pool, 1)
        definition = build_definition(
            *("dnsprobe", "portprobe", "webprobe", "webcheck"),
            dnsprobe={"wordlist": list(self.estate.hosts)},
            portprobe={"ports": "80,8501,9100"},
            webcheck={"only": [LOGIN_CHECK, BYPASS_CHECK]},
        )
        await self.estate.scan(definition, **options)
        return await self.findings()

    async def rows(self):
        rows = await self.pool.fetch(FINDINGS)
        named = {f"{row['check_id']} {'+'.join(row['hosts'])}:{row['port']}": row for row in rows}
        assert len(named) == len(rows)
        return named

    async def findings(self):
        return {name: row["status"] for name, row in (await self.rows()).items()}

    async def retest(self, name):
        finding_id = (await self.rows())[name]["id"]
        await self.estate.start(await self.call(plan_retest, finding_id))
        await self.estate.finish_runs()
        return (await self.call(get_retest, finding_id)).result


@pytest_asyncio.fixture
async def company(run_harness, monkeypatch):
    async with open_estate(run_harness, monkeypatch) as estate:
        yield Company(estate)


STAFF = Scope(tags=["staff"])


async def test_violation_becomes_a_finding_that_a_login_or_a_closed_port_verifies(company):
    hosts = {"wiki": web(p80=""), "reports": web(p80=LOGIN, p8501="", p9100=""), "twin": web(p80=LOGIN)}
    hosts |= {"www": web(p80="", p8501=LOGIN), "alias": Host(records=["CNAME reports"])}
    await company.estate.change(hosts)
    hint = f"{BYPASS_CHECK} alias+reports:8501"
    assert await company.scan() == {hint: "open"}

    await company.tag("wiki", "reports", "twin")
    saved = await company.declare(STAFF, "80", [])
    known = [(each.host.partition(".")[0], each.port, each.standing) for each in saved.violations]
    assert known == [
        ("reports", 8501, "port_not_allowed"),
        ("reports", 9100, "port_not_allowed"),
        ("wiki", 80, "login_missing"),
    ]
    assert await company.findings() == {hint: "open"}

    # Nothing about the sites has changed, but a scan by change must still look at them.
    names = [f"{PORT_CHECK} reports:8501", f"{PORT_CHECK} reports:9100", f"{LOGIN_CHECK} reports:8501"]
    names.append(f"{LOGIN_CHECK} wiki:80")
    assert await company.scan(max_age_days=7) == dict.fromkeys((hint, *names), "open")
    assert [await company.retest(name) for name in names[1::2]] == ["present"] * 2

    await company.estate.change({"wiki": web(p80=LOGIN), "reports": web(p80=LOGIN)})
    assert [await company.retest(name) for name in names[1::2]] == ["fixed"] * 2
    await company.scan()
    found = await company.scan()
    assert {name: found[name] for name in names} == dict.fromkeys(names, "resolved")
    assert found[hint] != "open"


async def test_looser_declaration_ends_a_finding_but_never_verifies_it(company):
    await company.estate.change({label: web(p80="", p9100="") for label in ("a", "b", "c", "d")})
    await company.scan()
    await company.tag("a", "b", "c", "d")
    await company.declare(STAFF, "80", [])
    found = await company.scan()
    assert (len(found), set(found.values())) == (8, {"open"})

    async def list_open():
        return sorted(
            name.partition(" ")[2] for name, each in (await company.findings()).items() if each == "open"
        )

    await company.decide("a", 80, Choice.INTENDED)
    await company.decide("b", 9100, Choice.INTENDED)
    await company.decide("c", 9100, Choice.PRIVATE)
    assert await list_open() == ["a:9100", "b:80", "c:80", "c:9100", "d:80", "d:9100"]
    assert await company.retest(f"{LOGIN_CHECK} a:80") != "fixed"

    await company.tag("a", "b", "c")
    await company.scan()
    assert await list_open() == ["a:9100", "b:80", "c:80", "c:9100"]

    assert (await company.declare(STAFF, "80,9100", ["/"])).findings_ended == 1
    assert await list_open() == ["b:80", "c:80", "c:9100"], "/docs/ is still private."
    assert (await company.declare(STAFF, "80,9100", ["/", "/docs"])).findings_ended == 2
    await company.scan()
    await company.scan()
    ended = [row for row in (await company.rows()).values() if row["status"] != "open"]
    assert {(row["status"], "Nothing was fixed" in row["status_reason"]) for row in ended} == {
        ("closed", True)
    }
    assert await list_open() == ["c:9100"]

    await company.decide("a", 80, Choice.PRIVATE)
    assert (await company.scan())[f"{LOGIN_CHECK} a:80"] == "open"
