"""The egress proxy, with curl as an independent SOCKS5 client, and path exclusions."""

import asyncio
import shutil

import pytest

from runlane.scanning.probes.egress import Egress
from runlane.scanning.probes.job import ProbeOptions
from runlane.scanning.probes.proxy import EgressProxy
from runlane.scanning.tools.paths import PathExclusions, read_excluded_paths
from runlane.scanning.tools.urls import parse_url
from tests.support.scanner.probe_servers import Reply, serve_dns, serve_http


async def fetch(proxy: EgressProxy, authority: str) -> bytes:
    process = await asyncio.create_subprocess_exec(
        *("curl", "-qs", "--noproxy", "", "--proxy", proxy.url.replace("socks5", "socks5h")),
        f"http://{authority}/",
        stdout=asyncio.subprocess.PIPE,
    )
    return (await process.communicate())[0]


@pytest.mark.core
@pytest.mark.skipif(not shutil.which("curl"), reason="curl is not installed.")
async def test_proxy_connects_only_within_scope() -> None:
    body = b"x" * 1_000_000
    zone = {"*": {"A": ["127.0.0.1"]}, "private.app.test": {"A": ["127.0.0.2"]}}
    async with serve_http(lambda _: Reply(body)) as server, serve_dns(zone) as dns:
        resolver = ("127.0.0.1", int(dns.address.rpartition(":")[2]))
        egress = Egress(
            ProbeOptions(60, allow=("127.0.0.1/32",), resolver=resolver, deny=(":81", "hr.app.test"))
        )
        hosts = ("other.test", "notapp.test", "127.0.0.1", "hr.app.test", "private.app.test")
        forbidden = {"app.test:81", "app.test:9100", *(f"{host}:{server.port}" for host in hosts)}
        async with EgressProxy(egress, {"app.test": "127.0.0.1"}, "app.test") as proxy:
            for host in ("app.test", "www.app.test"):
                assert await fetch(proxy, f"{host}:{server.port}") == body
            for authority in (*forbidden, "app.test:1"):
                assert await fetch(proxy, authority) == b""

    assert (set(proxy.blocked), set(proxy.failed)) == (forbidden, {"app.test:1"})
    assert server.connections == 2
    assert set(dns.questions) == {"www.app.test", "private.app.test"}


@pytest.mark.parametrize(
    "path",
    [
        *("/logout", "/users/sign_out", "/Account/LogOff", "/wp-login.php?action=logout&n=1", "/%6cogout/"),
        *("/doLogout.do", "/logout;jsessionid=1", "/?logout", "/items/7/delete", "/deleteUser?id=1"),
        *("/cgi-bin/reboot.cgi", "/index.php?r=user%2Fdelete", "/factory-reset", "/?del=3"),
    ],
)
def test_state_changing_links_are_excluded_by_default(path: str) -> None:
    url = parse_url(f"http://app.test{path}")

    assert PathExclusions().covers(url)
    assert not PathExclusions(allows_unsafe=True).covers(url)


@pytest.mark.parametrize("path", ["/", "/login", "/delivery", "/model/", "/presets", "/img/delete.png"])
def test_ordinary_links_are_not_excluded(path: str) -> None:
    assert not PathExclusions().covers(parse_url(f"http://logout-stop.test{path}"))


@pytest.mark.parametrize(
    ("glob", "path", "is_excluded"),
    [
        ("/admin/", "/Admin/users", True),
        ("/admin/", "/docs/admin/", False),
        ("*.pdf", "/a/b.pdf?x=1", True),
        ("/p?id=1,2", "/p?id=1,2", True),
        ("/p?id", "/paid", False),
    ],
)
def test_excluded_paths_are_prefixes_with_wildcards(glob: str, path: str, is_excluded: bool) -> None:
    url = parse_url(f"http://app.test{path}")

    assert PathExclusions((glob,)).covers(url) is is_excluded


@pytest.mark.parametrize("value", ["/admin", ["admin"], [1], ["/a"] * 101])
def test_invalid_excluded_paths_are_rejected(value: object) -> None:
    with pytest.raises(ValueError, match=r"Use a list|must start with"):
        read_excluded_paths(value)
