"""Certificate chains that OpenSSL issues and nginx serves. OpenSSL's own client confirms each verdict."""

import shlex
import socket
import ssl
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from runlane.cli.errors import CommandError
from runlane.cli.scan_request import parse_request
from runlane.registry.definitions.builtin import BUILTIN
from runlane.scanning.probes import netcheck
from runlane.scanning.probes.certificate_checks import check_certificates
from runlane.scanning.probes.tls import TlsSession
from runlane.scanning.tools.checks import builtin_checks
from tests.support.ports import free_port
from tests.support.scanner.probe_servers import run_job
from tests.support.scanner.reproduction import find_unproven
from tests.support.servers.daemons import require_program
from tests.support.servers.nginx import run_nginx

pytestmark = pytest.mark.slow

CHECK_IDS = {check.id for check in builtin_checks().values() if check.detector == "tls"}
CA, NAME = "basicConstraints=critical,CA:true", "subjectAltName=DNS:app.test"
CERTIFICATES = {  # The issuer, the extensions and further options
    "root": (None, CA, ""),
    "middle": ("root", CA, ""),
    "old-middle": ("root", CA, "-days -1 -subj /CN=middle -key middle.key"),
    "rekeyed": ("root", CA, "-subj /CN=middle"),
    "sha1-middle": ("root", CA, "-sha1 -subj /CN=middle -key middle.key"),
    "leaf": ("middle", f"{NAME}\nextendedKeyUsage=serverAuth", ""),
    "by-leaf": ("leaf", NAME, ""),
    "client": ("middle", f"{NAME}\nextendedKeyUsage=clientAuth", ""),
    "logged": ("middle", f"{NAME}\n1.3.6.1.4.1.11129.2.4.2=DER:04350033003100{'00' * 42}040300020102", ""),
    "nameless": ("middle", "basicConstraints=CA:false", "-subj /CN=app.test"),
    "rsa": ("middle", NAME, "-key shared-rsa.key"),
    "old-rsa": ("middle", NAME, "-days -1 -key shared-rsa.key"),
    "other-rsa": ("middle", "subjectAltName=DNS:other.test", "-key shared-rsa.key"),
}
SITES = {  # The chains that are served, and the findings with and without the root
    "leaf middle": ("", "tls-untrusted"),
    "leaf root middle": ("", "tls-untrusted"),
    "leaf middle old-middle": ("", "tls-untrusted"),
    "leaf": ("tls-untrusted", "tls-untrusted"),
    "logged": ("tls-invalid-chain", "tls-invalid-chain"),
    "logged middle": ("", "tls-untrusted"),
    "leaf old-middle": ("tls-invalid-chain", "tls-invalid-chain"),
    "leaf rekeyed": ("tls-invalid-chain", "tls-invalid-chain"),
    "by-leaf leaf middle": ("tls-invalid-chain", "tls-invalid-chain"),
    "client middle": ("tls-invalid-chain", "tls-invalid-chain"),
    "leaf sha1-middle": ("tls-untrusted tls-weak-signature", "tls-untrusted tls-weak-signature"),
    "nameless middle": ("tls-common-name-only", "tls-common-name-only tls-untrusted"),
    "leaf middle, rsa middle": ("", "tls-untrusted"),
    "leaf middle, old-rsa middle": ("tls-expired", "tls-expired tls-untrusted"),
    "leaf middle, other-rsa middle": ("tls-name-mismatch", "tls-name-mismatch tls-untrusted"),
    "leaf middle, rsa": ("tls-invalid-chain", "tls-untrusted"),
    "leaf; leaf middle": ("tls-invalid-chain", "tls-untrusted"),  # The second is the default site.
    "leaf; leaf rekeyed": ("tls-untrusted", "tls-untrusted"),
}


@dataclass(frozen=True)
class Sites:
    root: Path
    addresses: dict[str, str]
    port: int


@pytest.fixture(scope="module")
def sites(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sites]:
    folder, port = tmp_path_factory.mktemp("chains"), free_port("0.0.0.0")  # noqa: S104

    def openssl(arguments: str) -> None:
        argv = [require_program("openssl"), *shlex.split(arguments)]
        subprocess.run(argv, cwd=folder, check=True, capture_output=True)

    openssl("genrsa -out shared-rsa.key 2048")
    for name, (issuer, extensions, text) in CERTIFICATES.items():
        (folder / "extensions").write_text(extensions)
        options, _, key = text.partition("-key ")
        key = key or f"{name}.key"
        if not (folder / key).exists():
            openssl(f"ecparam -genkey -name prime256v1 -noout -out {key}")
        (folder / f"{name}.key").write_bytes((folder / key).read_bytes())
        signer = f"-CA {issuer}.pem -CAkey {issuer}.key" if issuer else f"-key {key}"
        openssl(f"req -new -key {key} -subj /CN={name} -out request")
        openssl(f"x509 -req -in request -days 90 -extfile extensions {signer} {options} -out {name}.pem")
    addresses = {site: f"127.0.3.{number}" for number, site in enumerate(SITES, 1)}
    config = "ssl_protocols TLSv1.2 TLSv1.3; ssl_ciphers HIGH:!aNULL:@SECLEVEL=0;"
    for site, address in addresses.items():
        for chains, role in zip(site.split(";"), ("; server_name app.test", "default_server"), strict=False):
            config += f"server {{ listen {address}:{port} ssl {role};"
            for chain in map(str.split, chains.split(",")):
                path = folder / "+".join(chain)
                path.write_text("".join((folder / f"{name}.pem").read_text() for name in chain))
                config += f"ssl_certificate {path}; ssl_certificate_key {folder / chain[0]}.key;"
            config += "}"
    with run_nginx(folder, config):
        yield Sites(folder / "root.pem", addresses, port)


def is_accepted(sites: Sites, site: str, key_type: str) -> bool:
    context = ssl.create_default_context(cafile=sites.root)
    context.maximum_version, context.hostname_checks_common_name = ssl.TLSVersion.TLSv1_2, False
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.set_ciphers(f"a{key_type}:@SECLEVEL=2")
    with socket.create_connection((sites.addresses[site], sites.port)) as sock:
        try:
            context.wrap_socket(sock, server_hostname="app.test").close()
        except ssl.SSLCertVerificationError:
            return False
    return True


@pytest.mark.parametrize("site", SITES)
async def test_chain_is_reported_if_a_client_refuses_it(sites: Sites, site: str) -> None:
    target = {"host": "app.test", "address": sites.addresses[site], "port": sites.port, "tls": True}

    for authorities, expected in zip((sites.root.read_text(), None), SITES[site], strict=True):
        records, done = await run_job(netcheck.run_job, target, only=[*CHECK_IDS], authorities=authorities)

        assert {record["check"] for record in records} == set(expected.split())
        assert not await find_unproven(records)
        coverage: Any = done.coverage
        assert set(coverage["checks"]) == CHECK_IDS
    key_types = ["ECDSA", "RSA"] if "rsa" in site else ["ECDSA"]
    assert all(is_accepted(sites, site, each) for each in key_types) is not bool(SITES[site][0])


def test_certificate_that_is_not_yet_valid_is_reported(sites: Sites) -> None:
    session = TlsSession(None, None, ssl.PEM_cert_to_DER_cert(sites.root.with_name("leaf.pem").read_text()))

    results = check_certificates([session], "app.test", datetime(2020, 1, 1, tzinfo=UTC))

    assert "not valid before" in str(results["tls-invalid-chain"])


def test_authorities_reach_only_the_service_checks(sites: Sites) -> None:
    request = parse_request(["app.test"], authorities=[sites.root])

    steps = BUILTIN["builtin_only"].with_config(request.config).steps

    assert [step.tool_id for step in steps if "authorities" in step.config] == ["netcheck"]


@pytest.mark.parametrize(("name", "message"), [("root.key", "private key"), ("extensions", "Use PEM")])
def test_file_without_only_certificates_is_refused(sites: Sites, name: str, message: str) -> None:
    with pytest.raises(CommandError, match=message):
        parse_request(["app.test"], authorities=[sites.root.with_name(name)])
