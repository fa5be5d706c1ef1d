"""The built-in checks against real servers and their secure twins."""

import json
import os
import platform
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from benchmarks.scan.estate import find_missing_packages
from benchmarks.scan.hosts import CACHE, ISOLATE, PASSWORD
from runlane.knowledge.exposures.software import Fingerprint, identify
from runlane.knowledge.pack import load_pack
from runlane.scanning.tools.checks import builtin_checks, list_classes
from tests.support.servers import check_servers
from tests.support.servers.check_servers import SEARCH_PATH, SERVERS

KEYS = ("weak", "always", "exposed")
ESTATE = {
    "www": {
        "Apache": "apache-server-status directory-listing exposed-env exposed-git exposed-php-source "
        "exposed-sql-dump phpinfo tls-expired tls-obsolete-version tls-weak-key"
    },
    "app": {"Tomcat": "tomcat-default-login tomcat-manager-exposed"},
    "monitor": {"Prometheus": "prometheus-no-auth", "Supervisor": "supervisor-no-auth"},
    "lab": {"JupyterLab": "jupyter-no-auth"},
    "db": {
        "PostgreSQL": "postgresql-cleartext postgresql-no-auth",
        "MariaDB": "mysql-no-auth",
        "MongoDB": "mongodb-no-auth",
        "memcached": "memcached-no-auth",
        "Redis": "redis-no-auth",
    },
    "files": {
        "vsftpd": "ftp-anonymous",
        "rsync": "rsync-no-auth",
        "Samba": "smb-guest-share smb-signing-optional smb-v1",
    },
    "mail": {
        "Exim": "smtp-cleartext smtp-open-relay",
        "Net-SNMP": "snmp-default-community",
        "OpenSSH": "ssh-weak-algorithms",
    },
    "dev": {"Flask": "werkzeug-debugger", "Django": "django-debug"},
    "shop": {"nginx": "cloud-key-in-page"},
    "registry": {"Docker registry": "docker-registry-no-auth"},
}
"""The checks that each weak host must fail, by server."""

WEB_PRODUCTS = {
    "www": {"Apache HTTP Server", "OpenSSL"},
    "app": {"Apache Tomcat"},
    "monitor": {"Prometheus", "Supervisor"},
    "lab": {"Jupyter", "Tornado"},
    "db": {"etcd"},
    "dev": {"Django", "Python", "Werkzeug"},
    "shop": {"nginx"},
    "registry": {"Docker Registry"},
}
"""All that the fingerprints may recognize on each host and its twin."""

UNIT_TESTED = {
    "NSD": "dangling-cname dangling-mx dangling-ns dmarc-missing dmarc-not-enforced mta-sts-missing "
    "mta-sts-not-enforced open-zone-transfer spf-allows-anyone spf-invalid spf-missing stale-cname stale-mx "
    "stale-ns lame-ns dkim-short-key dkim-testing dkim-weak-key dns-internal-address unlisted-zone-transfer "
    "dkim-claimable-key dmarc-claimable-reports",
    "nginx": "proxy-access-bypass proxy-header-injection proxy-path-traversal tls-common-name-only "
    "tls-invalid-chain tls-name-mismatch tls-self-signed tls-untrusted cleartext-password-form "
    "cors-api-any-origin cors-api-null-origin exposed-dependency-list exposed-web-inf open-redirect "
    "proxy-forwarded-host proxy-internal-address claimable-script cors-api-origin-prefix "
    "cors-api-origin-suffix unintended-port unintended-public-page login-missing-on-other-port",
}
"""See tests/unit/scanning/probes."""


def scan(name: str) -> Any:
    if not shutil.which("ip", path=SEARCH_PATH) or subprocess.run([*ISOLATE, "true"]).returncode:
        pytest.skip("Network namespaces need root and iproute2.")
    if platform.freedesktop_os_release().get("VERSION_CODENAME") != "bookworm":
        pytest.skip("The servers' configurations are written for Debian 12.")
    command = [*ISOLATE, "--ipc", sys.executable, "-m", check_servers.__name__, name]
    output = subprocess.check_output(command, text=True, cwd=Path(__file__).parents[4])
    assert PASSWORD not in output
    return json.loads(output)


def found(result: Any, *, above_low: bool = False) -> set[str]:
    """Return the failed checks. `above_low` omits the login forms too, since few of the servers have TLS."""
    minor = {each["check"] for each in result["findings"] if each["severity"] in ("info", "low")}
    omitted = {*minor, "cleartext-password-form"} if above_low else set()
    return {each["check"] for each in result["findings"]} - omitted


def assert_same_behind_proxy(expected: set[str], fixable: set[str], weak: Any, *twins: Any) -> None:
    """Require the web checks among `expected` to work for one of a reverse proxy's named sites too."""
    web = {check for check in expected if builtin_checks()[check].http}
    assert web <= found(weak["proxied"])
    for twin in twins:
        assert not web & fixable & found(twin["proxied"])
        assert web & fixable & set(twin["covered"]) <= set(twin["proxied"]["covered"])


def list_tested_servers() -> dict[str, str]:
    groups = [
        (name, ids.split()) for servers in (*ESTATE.values(), UNIT_TESTED) for name, ids in servers.items()
    ]
    groups += [
        (name.split(",")[0], [check for key in KEYS for check in each.get(key, ())])
        for name, each in SERVERS.items()
    ]
    return {
        check: ", ".join(sorted({name for name, ids in groups if check in ids}))
        for _, ids in groups
        for check in ids
    }


def test_checks_name_exactly_the_servers_that_test_them() -> None:
    claimed = {check.id: check.tested_with for check in builtin_checks().values() if check.tested_with}

    assert claimed == list_tested_servers()


@pytest.mark.slow
@pytest.mark.parametrize("name", SERVERS)
def test_weak_server_fails_and_its_twin_passes(name: str) -> None:
    if SERVERS[name].get("extra") and not os.environ.get("EXTRA_CHECK_SERVERS"):
        pytest.skip("Run `make test-checks`.")
    for program in SERVERS[name]["needs"].split():
        if not (Path(program).is_file() or shutil.which(program, path=SEARCH_PATH)):
            pytest.skip(f"{program} is not installed.")
    fixable, always, exposed = (set(SERVERS[name].get(key, ())) for key in KEYS)

    weak, *twins = scan(name)

    assert found(weak, above_low=True) - exposed <= fixable | always <= found(weak)
    assert found(weak) & list_classes()["exposed-services"].keys() == (set() if twins else exposed)
    assert not weak["unproven"]
    for twin in twins:
        assert found(twin, above_low=True) <= always | exposed
        assert found(twin) & list_classes()["exposed-services"].keys() == exposed
        assert not fixable & found(twin)
        outcome = "ruled_out" if SERVERS[name].get("twin_refuses") else "covered"
        assert fixable <= set(twin[outcome]) or SERVERS[name].get("twin_blocks")
    assert_same_behind_proxy(fixable | always, fixable, weak, *twins)


@pytest.mark.slow
def test_weak_hosts_of_the_estate_fail_and_their_twins_pass() -> None:
    if find_missing_packages() or not (CACHE / "complete").exists():
        pytest.skip("The estate is not installed. See `make bench-scan`.")

    results = scan("estate")

    for label, servers in ESTATE.items():
        expected = set(" ".join(servers.values()).split())
        weak, twin = results[label]
        assert expected <= found(weak)
        assert not weak["unproven"]
        assert expected <= set(twin["covered"]) - found(twin)
        assert not found(twin, above_low=True)
        assert_same_behind_proxy(expected, expected, weak, twin)
        assert {*weak["technologies"], *twin["technologies"]} == WEB_PRODUCTS.get(label, set())
    [tomcat] = identify(Fingerprint(technologies=results["app"][0]["technologies"]), load_pack(), {})
    installed = subprocess.check_output(
        ["dpkg-query", "-Wf", "${source:Upstream-Version}", "tomcat10"], text=True
    )
    assert (tomcat.product, tomcat.version, tomcat.build.distribution) == ("tomcat", installed, "debian")
