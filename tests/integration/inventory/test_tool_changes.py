"""A change of tools is not a change of the scanned server."""

import pytest

from runlane.inventory.history import diff_run, get_attributes
from runlane.scanning.catalog import TOOLS
from runlane.scanning.tools.adapters.httpx import read_response
from runlane.scanning.tools.records import Fields
from tests.support.registry.merge_harness import MergeHarness

pytestmark = pytest.mark.integration

URL = "http://app.lab.test/"
Result = tuple[str, object]


def port(tool: str, product: str | None, version: str | None = None, service: str = "ssh") -> Result:
    software = {"service": service, "product": product, "version": version}
    return tool, {"address": "127.7.0.3", "port": 80, "protocol": "tcp", **software}


def webprobe(technologies: dict[str, str | None], **fields: object) -> Result:
    found = [{"name": name, "version": version} for name, version in technologies.items()]
    return "webprobe", {"url": URL, "final_url": URL, "status": 200, "technologies": found, **fields}


def httpx(*tech: str, **fields: object) -> Result:
    return "httpx", read_response(
        Fields.from_raw({"url": URL, "status_code": 200, "tech": [*tech], **fields})
    )


async def scan(site: MergeHarness, *results: Result) -> list[str | None]:
    """Merge the results as a new run, and return the descriptions of its changes."""
    site.run_id = await site.add_run()
    for tool, record in results:
        category = TOOLS[tool].category
        await site.merge(category, site.job(category, record, minute=site.number, tool_id=tool))
    async with site.pool.acquire() as conn:
        return [each.detail for each in (await diff_run(conn, site.workspace_id, site.run_id)).changes]


async def inventory(site: MergeHarness) -> tuple[object, ...]:
    service = await site.row(
        "SELECT service, product, split_part(version, ' ', 1), title FROM asset_services "
        "WHERE workspace_id = $1"
    )
    return (
        *service,
        *map(
            tuple,
            await site.rows("SELECT name, version FROM technologies WHERE workspace_id = $1 ORDER BY 1"),
        ),
    )


@pytest.mark.parametrize(
    ("built_in", "external"),
    [
        (port("portprobe", "MariaDB", "10.11.19"), port("nmap", "MySQL", "5.5.5-10.11.19-MariaDB-0+deb12u1")),
        (port("portprobe", "Exim", "4.96"), port("nmap", "Exim smtpd", "4.96")),
        (port("portprobe", "OpenSSH", "9.2p1"), port("nmap", "OpenSSH", "9.2p1 Debian 2+deb12u3")),
        (port("portprobe", "vsftpd", "3.0.3"), port("nmap", "vsftpd", "2.0.8 or later")),
        (port("portprobe", "Valkey", "8.1.0"), port("nmap", "Redis key-value store", "7.2.4")),
        (port("portprobe", "MongoDB", "8.3.7", "mongodb"), port("nmap", "MongoDB", None, "mongod")),
        (webprobe({"nginx": "1.22.1"}), httpx("Nginx:1.22.1")),
        (webprobe({"Python": "3.11.7", "PHP": "8.2.7"}), httpx("PHP")),
        (webprobe({"Werkzeug": "3.1.9"}), httpx("Flask:3.1.9", webserver="Werkzeug/3.1.9")),
        (webprobe({}, status=302, title="JupyterLab"), httpx(status_code=302)),
        (webprobe({}, status=301, title="Shop"), httpx(status_code=301, title="301 Moved Permanently")),
    ],
)
async def test_other_tool_changes_nothing(
    merge_harness: MergeHarness, built_in: Result, external: Result
) -> None:
    await scan(merge_harness, built_in)
    original = await inventory(merge_harness)

    for results in ([external], [built_in], [built_in, external], [built_in]):
        assert await scan(merge_harness, *results) == []
        assert await inventory(merge_harness) == original


@pytest.mark.parametrize(
    ("first", "second", "change"),
    [
        (port("portprobe", "OpenSSH", "9.2p1"), port("nmap", "OpenSSH", "9.6p1"), "version: 9.2p1 → 9.6p1"),
        (port("portprobe", "Exim"), port("nmap", "Postfix smtpd"), "product: Exim → Postfix"),
        (port("portprobe", None), port("nmap", None, service="https"), "service: ssh → http"),
        (port("nmap", "nginx", "1.22.1"), port("nmap", "nginx"), "version: 1.22.1 → none"),
        (webprobe({"PHP": "8.2"}), httpx("PHP:8.3", "Debian"), "technologies: PHP 8.2 → PHP 8.3"),
        (webprobe({"PHP": "8.2"}), webprobe({}), "technologies: PHP 8.2 → none"),
        (webprobe({}, title="Shop"), httpx(title="Admin"), "title: Shop → Admin"),
    ],
)
async def test_real_change_is_reported(
    merge_harness: MergeHarness, first: Result, second: Result, change: str
) -> None:
    await scan(merge_harness, first)
    assert await scan(merge_harness, second) == [change]


async def test_run_combines_its_tools_and_takes_a_cpe_only_as_a_hint(merge_harness: MergeHarness) -> None:
    cpe = [{"product": name, "cpe": f"cpe:2.3:a:apache:{name}:9.0.1"} for name in ("geode", "tomcat")]
    await scan(merge_harness, webprobe({"nginx": "1.22.1"}, title="Shop"), httpx("Nginx", cpe=cpe))

    async with merge_harness.pool.acquire() as conn:
        service_id = await conn.fetchval("SELECT id FROM asset_services")
        seen = await get_attributes(conn, merge_harness.workspace_id, merge_harness.run_id, [service_id])

    assert seen[service_id]["technologies"] == ["Apache Tomcat", "nginx 1.22.1"]
    assert seen[service_id]["title"] == "Shop"
