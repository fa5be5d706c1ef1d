"""The origins and related domains that `runlane scan` finds on nginx and NSD."""

import asyncio
import json
import os
import subprocess
from pathlib import Path
from typing import Any

import pytest

from runlane.local.embedded.fork_server import ForkServer
from tests.e2e.installation import open_installation
from tests.support.ports import free_port
from tests.support.servers.daemons import require_program, run_nsd
from tests.support.servers.nginx import run_nginx

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

NETWORK = f"127.43.{os.getpid() % 256}"
DNS, OURS, THEIRS, BARE = (f"{NETWORK}.{number}" for number in range(1, 5))
ZONES = {
    "corp.test": f"@ MX 1 postbox\npostbox A {DNS}\nshop A {OURS}\nin-cert A {DNS}\nlinked A {DNS}",
    "open.test": f"secret A {DNS}",
    **dict.fromkeys(["brand.test", "moved.test", "bare.test"], f"@ A {THEIRS}\n* A {THEIRS}"),
}
STEPS = {
    "names": {"run": "dnsprobe"},
    "ports": {"run": "portprobe", "needs": ["names"]},
    "web": {"run": "webprobe", "needs": ["ports"]},
}


def make_certificate(folder: Path, *names: str) -> str:
    """Create a certificate with OpenSSL, and return the nginx directives that use it."""
    path, alternatives = folder / f"{names[0]}.pem", ",".join(f"DNS:{name}" for name in names)
    command = [
        require_program("openssl"),
        "req",
        "-x509",
        "-nodes",
        "-newkey",
        "rsa:2048",
        "-subj",
        "/CN=a b",
    ]
    command += ["-addext", f"subjectAltName={alternatives}", "-keyout", f"{path}.key", "-out", str(path)]
    subprocess.run(command, check=True, capture_output=True)
    return f"ssl_certificate {path}; ssl_certificate_key {path}.key;"


async def test_scan_explains_its_hosts_and_does_not_contact_related_domains(
    tmp_path: Path, fork_server: ForkServer | None
) -> None:
    require_program("nsd")
    port, definition = free_port(OURS), tmp_path / "scan.json"
    definition.write_text(json.dumps({"name": "look", "jobs": STEPS}))
    shop = make_certificate(tmp_path, "shop.corp.test", "in-cert.corp.test", "*.brand.test")
    servers = f"""
        server {{
            listen {OURS}:{port} ssl; {shop}
            location = / {{ return 302 /next; }}
            location = /next {{ return 302 https://www.moved.test:{port}/; }}
            add_header Content-Security-Policy "default-src https://linked.corp.test";
        }}
        server {{ listen {BARE}:{port} ssl; {make_certificate(tmp_path, "bare.test")} return 200; }}
        server {{ listen {THEIRS}:{port} ssl; {shop} access_log theirs.log; return 200; }}"""
    (tmp_path / "web").mkdir()

    with (
        run_nsd(tmp_path, (DNS, free_port(DNS)), ZONES, {"open.test"}) as resolver,
        run_nginx(tmp_path / "web", servers),
    ):
        state = tmp_path / "state"
        async with open_installation(state, {}, scenario="small", fork_server=fork_server) as installation:

            async def read(path: str) -> Any:
                return (await asyncio.to_thread(installation.api.get, f"/v1/{path}"))["items"]

            await installation.command(
                *("scan", "corp.test", "open.test", f"{BARE}/31", "--definition", f"@{definition}"),
                *("--ports", str(port), "--resolver", resolver, "--allow", f"{NETWORK}.0/24"),
            )
            origins = {
                host["value"]: {row["description"] for row in await read(f"hosts/{host['id']}/origins")}
                for host in await read("hosts")
            }
            related = {row["value"]: (row["evidence"], row["doubt"]) for row in await read("related-domains")}

    assert origins == {
        "corp.test": {"Added as a target"},
        "shop.corp.test": {"Guessed from a word list"},
        "ns1.corp.test": {"Guessed from a word list"},
        "postbox.corp.test": {"In a DNS record of corp.test"},
        "in-cert.corp.test": {"In the certificate of shop.corp.test"},
        "linked.corp.test": {"In a link from shop.corp.test"},
        "open.test": {"Added as a target", "In a zone transfer of open.test"},
        **dict.fromkeys(["ns1.open.test", "secret.open.test"], {"In a zone transfer of open.test"}),  # noqa: RUF024
        **dict.fromkeys([BARE, f"{NETWORK}.5"], {f"In the target range {BARE}/31"}),  # noqa: RUF024
    }
    assert related == {
        "brand.test": ("The certificate of shop.corp.test names brand.test.", None),
        "moved.test": ("shop.corp.test redirects to www.moved.test.", None),
        "bare.test": (f"The certificate of {BARE} names bare.test.", None),
    }
    assert not (tmp_path / "web/theirs.log").read_text()
