"""From a feed's file and a service's banner to a verdict. The ranges are those of the named CVEs."""

import gzip
import io
import json
import lzma
import zipfile
from datetime import UTC, datetime
from pathlib import Path
from xml.etree.ElementTree import Element, SubElement

import pytest

from runlane.knowledge import cvss
from runlane.knowledge.documents.readers import Json
from runlane.knowledge.exposures.matching import Statement, assess, contains
from runlane.knowledge.exposures.software import Fingerprint, identify
from runlane.knowledge.exposures.upgrades import Upgrade, is_retired, list_lines, plan_upgrade
from runlane.knowledge.feeds import files
from runlane.knowledge.feeds.formats import READERS
from runlane.knowledge.feeds.model import FeedFiles, Record
from runlane.knowledge.model import MalformedDocument
from runlane.knowledge.pack import load_pack
from runlane.scanning.tools.adapters.nmap_xml import read_port
from runlane.scanning.tools.records import parse_port_record
from tests.support.knowledge.advisories import (
    cpe,
    cve,
    cve_with_cpes,
    debian,
    eol,
    nvd,
    osv,
    tarred,
    ubuntu,
    zipped,
)


def read(folder: Path, content: bytes, name: str = "data.json") -> list[Record]:
    (path := folder / name).write_bytes(content)
    batches = list(files.read_batches(files.detect_feed(path) or "", FeedFiles(str(path), str(folder))))
    assert not any(batch.problems for batch in batches)
    return [record for batch in batches for record in batch.records]


def read_statements(folder: Path, contents: list[bytes]) -> list[Statement]:
    statements = []
    for content in contents:
        (record,) = read(folder, content)
        feed = files.detect_feed(folder / "data.json") or ""
        statements += [Statement(record.subject, "", each, feed=feed) for each in record.ranges]
    return statements


def nmap(product: str, version: str, name: str = "", extrainfo: str = "") -> Fingerprint:
    port = Element("port", portid="1", protocol="tcp")
    SubElement(
        SubElement(port, "service", product=product, version=version, extrainfo=extrainfo), "cpe"
    ).text = name
    record = parse_port_record(read_port(port, "192.0.2.1"))
    return Fingerprint(record.product, record.version, record.cpe)


def windows_ssh(version: str) -> Fingerprint:
    return Fingerprint("OpenSSH", version, banner=f"SSH-2.0-OpenSSH_for_Windows_{version}")


MARIADB = nmap("MySQL", "5.5.5-10.11.19-MariaDB-0+deb12u1", "cpe:/a:mysql:mysql:5.5.5-10.11.19-mariadb")
SSH = "SSH-2.0-OpenSSH_"
APACHE = {"vendor": "Apache Software Foundation", "product": "Apache HTTP Server"}
WINDOWS_ONLY: dict[str | Fingerprint, str] = {
    "Apache/2.4.58 (Ubuntu)": "",
    "Apache/2.4.58 (Unix)": "",
    "Apache/2.4.58 (Win64)": "affected",
    "Apache/2.4.58": "possible",
}
JENKINS_RECORD = cve(
    *(
        {"version": start, "lessThan": end, "status": "unaffected"}
        for start, end in (("0", "1.606"), ("2.442", "*"), ("2.426.3", "2.426.*"), ("2.440.1", "2.440.*"))
    ),
    vendor="Jenkins Project",
    product="Jenkins",
    defaultStatus="affected",
)
JENKINS: dict[str | Fingerprint, str] = {
    "Jenkins/2.441": "affected",
    "Jenkins/2.426.2": "affected",
    "Jenkins/2.426.3": "",
    "Jenkins/2.440.3": "",
    "Jenkins/2.442": "",
}
NETSCALER: dict[str | Fingerprint, str] = {
    nmap("Citrix NetScaler", "13.1-48.47"): "affected",
    nmap("Citrix NetScaler", "13.1-49.15"): "",
}
CASES: dict[str, tuple[list[bytes], dict[str | Fingerprint, str]]] = {
    "CVE-2024-6387 in distributions": (
        [
            nvd(cpe("a:openbsd:openssh", "8.5", "9.8")),
            debian(
                "openssh", bookworm=("1:9.2p1-2+deb12u10", "1:9.2p1-2+deb12u3"), bullseye=("1:8.4p1-5", "0")
            ),
            ubuntu("openssh", {"24.04:LTS": "1:9.6p1-3ubuntu13.3", "22.04:LTS": "1:8.9p1-3ubuntu0.10"}),
        ],
        {
            f"{SSH}9.2p1 Debian-2+deb12u10": "fixed",
            f"{SSH}9.2p1 Debian-2+deb12u3": "fixed",
            f"{SSH}9.2p1 Debian-2+deb12u2": "affected",
            f"{SSH}9.2p1 Debian-2": "affected",
            f"{SSH}8.4p1 Debian-5+deb11u1": "",
            f"{SSH}9.6p1 Ubuntu-3ubuntu13.11": "fixed",
            f"{SSH}9.6p1 Ubuntu-3ubuntu13": "affected",
            f"{SSH}8.9p1 Ubuntu-3": "affected",
            f"{SSH}9.0p1 Ubuntu-1ubuntu8.7": "possible",
            f"{SSH}9.2p1": "possible",
            f"{SSH}9.7 FreeBSD-20240806": "possible",
            f"{SSH}9.7": "affected",
            nmap("OpenSSH", "9.2p1 Debian 2+deb12u10", "cpe:/a:openbsd:openssh:9.2p1"): "fixed",
            nmap("OpenSSH", "8.9p1 Ubuntu 3ubuntu0.6", extrainfo="Ubuntu Linux; protocol 2.0"): "affected",
        },
    ),
    "the banner differs from the package's version": (
        [nvd(cpe("a:openbsd:openssh", fixed="10.1")), debian("openssh", trixie=("1:10.0p1-7+deb13u2",) * 2)],
        {
            f"{SSH}10.0p2 Debian-7": "affected",
            f"{SSH}10.0p2 Debian-7+deb13u1": "affected",
            f"{SSH}10.0p2 Debian-7+deb13u2": "fixed",
            f"{SSH}10.0p2 Debian-7+deb13u2~bpo12+1": "fixed",
        },
    ),
    "Debian's feed is missing": (
        [nvd(cpe(fixed="9.0"), cpe("a:exim:exim", fixed="9.0"))],
        {"nginx/1.22.1": "possible", "220 Exim 4.96": "possible", "nginx/1.22.0": "affected"},
    ),
    "only the distribution knows": (
        [debian("openssh", bookworm=("1:9.2p1-2", ""))],
        {f"{SSH}9.2p1 Debian-2+deb12u10": "affected", f"{SSH}9.2p1": "affected", f"{SSH}9.7": ""},
    ),
    "the distribution has no fix": (
        [nvd(cpe(fixed="1.23.0")), debian("nginx", bookworm=("1.22.1-9", ""))],
        {"nginx/1.22.1": "affected", "nginx/1.22.1 (Ubuntu)": "possible", "nginx/1.23.0": ""},
    ),
    "one of two releases has a fix": (
        [nvd(cpe(fixed="1.23.0")), debian("nginx", bookworm=("1.22.1-9", ""), trixie=("1.22.1-12",) * 2)],
        {"nginx/1.22.1": "possible"},
    ),
    "no fix, on a platform that the scan cannot see": (
        [nvd(cpe(fixed="1.23.0"), on="a:acme:module"), debian("nginx", bookworm=("1.22.1-9", ""))],
        {"nginx/1.22.1": "possible", "nginx/1.22.1 (Debian)": "affected"},
    ),
    **{
        f"the release line {line}": (
            [cve(version, product="PHP")],
            {"PHP/7.3.9": "", "PHP/7.4.0": "affected", "PHP/7.4.33": "affected", "PHP/8.2.12": ""},
        )
        for line, version in {
            **{each: {"version": each} for each in ("7.4.X", "7.4.*", "v7.4.xx", "PHP 7.4.X", "7.4.x.x")},
            "as a bound": {"version": "7.4.0", "lessThanOrEqual": "7.4.X"},
        }.items()
    },
    "spellings of a pre-release": (
        [nvd(*(cpe(f"a:apache:tomcat:{each}") for each in ("9.0.0:milestone9", "8.0.0:rc_5", "7.0.0:b2")))],
        {
            **{nmap("Apache Tomcat", each): "affected" for each in ("9.0.0.M9", "8.0.0-RC5", "7.0.0-beta.2")},
            **{nmap("Apache Tomcat", each): "" for each in ("9.0.0.M10", "9.0.0", "8.0.0-RC1", "7.0.0")},
        },
    ),
    "a letter is a later release": (
        [nvd(cpe("a:openssl:openssl", "1.1.1", "1.1.1b"))],
        {"OpenSSL/1.1.1": "affected", "OpenSSL/1.1.1a": "affected", "OpenSSL/1.1.1m": ""},
    ),
    "only CPEs": (
        [cve_with_cpes(cpe(start="1.20.0", fixed="1.25.0"), cpe("a:f5:nginx:1.2.3"), cpe("a:acme:php"))],
        {"nginx/1.24.0": "affected", "nginx/1.2.3": "affected", "nginx/1.25.0": "", "PHP/8.2.1": ""},
    ),
    "only CPEs, with a platform": (
        [cve_with_cpes(cpe("a:apache:http_server", fixed="2.4.62"), on="o:microsoft:windows")],
        WINDOWS_ONLY,
    ),
    "CPEs beside a range": (
        [cve_with_cpes(cpe(), versions=[{"version": "1.20.0", "lessThan": "1.25.0"}])],
        {"nginx/1.24.0": "affected", "nginx/1.25.0": ""},
    ),
    **{
        f"a package in {index}": (
            [cve({"version": "0", "lessThan": "9.0"}, product="", packageName="nginx", **{field: index})],
            {"nginx/1.24.0": verdict},
        )
        for field, index, verdict in (
            ("collectionURL", "https://registry.npm.example", ""),
            ("collectionURL", "https://hex.example/packages/nginx", ""),
            ("collectionURL", "https://repo.maven.example/maven2", ""),
            ("collectionURL", "https://github.com/stranger/nginx", ""),
            ("packageURL", "pkg:cpan/nginx", ""),
            ("collectionURL", "https://github.com/nginx/nginx", "affected"),
            ("collectionURL", "https://github.com", "affected"),
            ("collectionURL", "https://www.nginx.org/", "affected"),
            ("collectionURL", "https://packages.fedoraproject.org/", "affected"),
        )
    },
    "a fork for Windows": (
        [nvd(cpe("a:openbsd:openssh", "8.5", "9.8"))],
        {windows_ssh("9.5"): "possible", windows_ssh("9.8"): "", f"{SSH}9.5": "affected"},
    ),
    "an advisory about that fork": (
        [nvd(cpe("a:openbsd:openssh", "8.5", "9.8"), on="o:microsoft:windows")],
        {windows_ssh("9.5"): "affected"},
    ),
    "glibc as a platform": (
        [cve({"version": "2.4.0", "lessThan": "2.4.62"}, platforms=["glibc"], **APACHE)],
        {"Apache/2.4.58 (Win64)": "", "Apache/2.4.58": "possible"},
    ),
    "no revision": (
        [
            nvd(
                *(
                    cpe(f"a:{name}", fixed="9.0")
                    for name in ("f5:nginx", "exim:exim", "apache:http_server", "redis:redis")
                )
            ),
            debian("nginx", bookworm=("1.22.1-9+deb12u2", "1.22.1-9+deb12u1"), sid=("1.24.0-1", "")),
            debian("exim4", bookworm=("4.96-15+deb12u7", "4.96-15+deb12u2")),
            debian("redis", bookworm=("5:7.0.15-1~deb12u4", "5:7.0.15-1~deb12u2")),
        ],
        {
            "nginx/1.22.1": "possible",
            "nginx/1.24.0": "affected",
            "220 mail ESMTP Exim 4.96 Tue": "possible",
            "220 debian ESMTP Exim 4.95 Tue": "affected",
            "Apache/2.4.62 (Debian)": "possible",
            "Apache/2.4.6 (CentOS)": "possible",
            nmap("Apache httpd", "2.4.62", extrainfo="(Debian)"): "possible",
            nmap("Redis key-value store", "7.0.15"): "possible",
        },
    ),
    "CVE-2023-38408": (
        [
            nvd(cpe("a:openbsd:openssh", fixed="9.3"), cpe("a:openbsd:openssh:9.3:p1")),
            cve({"version": "n/a"}, product="n/a"),
        ],
        {f"{SSH}9.1": "affected", f"{SSH}9.3p1": "affected", f"{SSH}9.3p2": ""},
    ),
    "CVE-2018-6789": (
        [nvd(cpe("a:exim:exim", fixed="4.90.1"))],
        {"220 Exim 4.90": "affected", "220 Exim 4.90.1": "", "220 Exim 4.90_1": ""},
    ),
    "CVE-2019-10149 lists its fix": (
        [nvd(cpe("a:exim:exim", "4.87", last="4.91")), cve({"version": "4.92"}, product="exim")],
        {"220 Exim 4.87": "affected", "220 Exim 4.91": "affected", "220 Exim 4.92": ""},
    ),
    "any CPE": (
        [
            nvd(
                *map(cpe, ("a:vsftpd_project:vsftpd:2.3.4", "a:proftpd:proftpd:1.3.5", "a:acme:thttpd:2.25")),
                cpe("a:microsoft:internet_information_services:6.0"),
                cpe("a:webmin:webmin", last="1.920"),
            ),
            nvd(cpe("o:fortinet:fortios", "7.0.0", "7.0.14"), on="h:fortinet:fortigate_6000"),
        ],
        {
            "220 (vsFTPd 2.3.4)": "affected",
            "220 ProFTPD 1.3.5 Server": "affected",
            "Microsoft-IIS/6.0": "affected",
            "MiniServ/1.890": "affected",
            "thttpd/2.25": "possible",
            nmap("thttpd", "2.25", "cpe:/a:acme:thttpd:2.25"): "affected",
            nmap("FortiGate", "", "cpe:/o:fortinet:fortios:7.0.1"): "affected",
        },
    ),
    "MariaDB is not 5.5.5": (
        [nvd(cpe("a:oracle:mysql", last="8.0.1"), cpe("a:mariadb:mariadb", last="5.5.60"))],
        {MARIADB: ""},
    ),
    "MariaDB keeps its revision": (
        [
            nvd(cpe("a:mariadb:mariadb", fixed="10.11.20")),
            debian("mariadb", bookworm=("1:10.11.19-0+deb12u1",) * 2),
        ],
        {
            MARIADB: "fixed",
            Fingerprint("MariaDB", "10.11.6", banner="b\n5.5.5-10.11.6-MariaDB-0+deb12u1 x"): "affected",
        },
    ),
    "namesakes": (
        [
            nvd(cpe("a:oracle:http_server", fixed="12.0")),
            cve({"version": "0", "lessThan": "9.0"}, vendor="Plugin Shop"),
            cve({"version": "0", "lessThan": "9.0"}, vendor="redis", product="redis", collectionURL="pypi"),
        ],
        {"Apache/2.4.58": "", "nginx/1.24.0": "", nmap("Redis", "7.0.1"): ""},
    ),
    "a CVE's platform": (
        [cve({"version": "2.4.0", "lessThan": "2.4.62"}, platforms=["Windows"], **APACHE)],
        WINDOWS_ONLY,
    ),
    "an AND node": (
        [nvd(cpe("a:apache:http_server", fixed="2.4.62"), on="o:microsoft:windows")],
        WINDOWS_ONLY,
    ),
    "a required product": ([nvd(cpe("a:a:b", fixed="2.0"), on="a:f5:nginx")], {"nginx/1.24.0": ""}),
    "CVE-2024-20994": (
        [
            cve(
                *({"version": "*", "lessThanOrEqual": end} for end in ("8.0.36", "8.3.0")),
                vendor="Oracle Corporation",
                product="MySQL Server",
            )
        ],
        {"MySQL/8.0.36": "affected", "MySQL/8.0.40": "", "MySQL/8.2.0": "affected", "MySQL/8.4.0": ""},
    ),
    "CVE-2024-23897": ([JENKINS_RECORD], JENKINS),
    "editions in NVD": (
        [
            nvd(
                cpe("a:jenkins:jenkins:*:*:*:*:lts", fixed="2.426.3"),
                cpe("a:jenkins:jenkins:*:*:*:*:-", fixed="2.442"),
                cpe("a:grafana:grafana:*:*:*:*:enterprise", fixed="9.0.0"),
            )
        ],
        JENKINS | {"Grafana/8.0.0": "possible"},
    ),
    "the vendor's fix overrules a flattened range": (
        [JENKINS_RECORD, osv(product="jenkins", fixed="2.452.1")],
        JENKINS | {"Jenkins/1.500": "disputed"},
    ),
    "an edition's range overrules a flattened one": (
        [nvd(cpe("a:jenkins:jenkins:*:*:*:*:lts", fixed="2.426.3")), osv(product="jenkins", fixed="2.452.1")],
        {"Jenkins/2.426.2": "affected", "Jenkins/2.426.3": ""},
    ),
    "CVE-2021-23841": (
        [cve({"version": "Fixed in OpenSSL 1.1.1j (Affected 1.1.1-1.1.1i)"}, product="OpenSSL")],
        {"OpenSSL/1.1.1i": "affected", "OpenSSL/1.1.1j": ""},
    ),
    "CVE-2024-3400": (
        [cve({"version": "10.2", "lessThan": "10.2.9-h1"}, vendor="Palo Alto Networks", product="PAN-OS")],
        {nmap("PAN-OS", "10.2.9"): "affected", nmap("PAN-OS", "10.2.9-h1"): ""},
    ),
    "a hotfix as a CPE's update": (
        [nvd(cpe("o:paloaltonetworks:pan-os:10.2.7:h1"))],
        {nmap("PAN-OS", "10.2.7-h1"): "affected", nmap("PAN-OS", "10.2.7-h8"): ""},
    ),
    "CVE-2023-4966 in NVD": ([nvd(cpe("a:citrix:netscaler_gateway", "13.1", "13.1-49.15"))], NETSCALER),
    "CVE-2023-4966": (
        [cve({"version": "13.1", "lessThan": "49.15"}, vendor="Citrix", product="NetScaler ADC")],
        NETSCALER,
    ),
    "an unreadable bound in NVD": (
        [nvd(cpe(start="1.20.0", fixed="r32"), cpe(start="1.0.0", fixed="1.2.0"))],
        {"nginx/1.24.0": "possible", "nginx/1.18.0": "", "nginx/1.1.0": "affected"},
    ),
    "CVE-2024-38475 in Debian": (
        [
            nvd(cpe("a:apache:http_server", "2.4.0", "2.4.60")),
            debian("apache2", bookworm=("2.4.62-1~deb12u2", "2.4.61-1~deb12u1")),
        ],
        {
            "Apache/2.4.57 (Debian)": "affected",
            "Apache/2.4.62 (Debian)": "",
            "Apache/2.4.38 (Debian)": "possible",
            "Apache/2.4.57 (Ubuntu)": "possible",
        },
    ),
    "Debian patched the version before it moved on": (
        [
            nvd(cpe("a:apache:http_server", "2.4.0", "2.4.60")),
            debian("apache2", bookworm=("2.4.62-1~deb12u2", "2.4.57-2+deb12u1")),
        ],
        {"Apache/2.4.57 (Debian)": "possible"},
    ),
    "enterprise Linux": (
        [nvd(cpe("a:openbsd:openssh", "8.5", "9.8"))],
        {f"{SSH}8.7": "possible", f"{SSH}8.6": "affected"},
    ),
    "enterprise Linux under other names": (
        [nvd(cpe("a:isc:bind", fixed="9.18.0"), cpe("a:apache:http_server", fixed="2.4.63"))],
        {
            nmap("ISC BIND", "9.16.23-RH"): "possible",
            nmap("ISC BIND", "9.16.23"): "affected",
            "Apache/2.4.62 (CloudLinux)": "possible",
        },
    ),
    "CVE-2025-54309": (
        [nvd(cpe("a:crushftp:crushftp", "11.0.0", "11.3.4_23"))],
        {nmap("CrushFTP", "11.3.4_9"): "affected", nmap("CrushFTP", "11.3.4_26"): ""},
    ),
    "one product under two names": (
        [nvd(cpe("o:fortinet:fortios", "7.0.0", "7.0.14"), cpe("o:acme:gateos", fixed="2.0"))],
        {
            nmap("Fortinet FortiOS", "7.0.13", "cpe:/o:fortinet:fortios:7.0.13"): "affected",
            nmap("Acme GateOS", "1.0", "cpe:/o:acme:gateos:1.0"): "affected",
        },
    ),
    "an unreadable range": ([cve({"version": "some builds"})], {"nginx/1.24.0": "possible"}),
    "a vendor's denial": (
        [osv(), cve({"version": "1.24.0", "status": "unaffected"})],
        {"nginx/1.24.0": "disputed", "nginx/1.23.0": "affected"},
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_verdicts(case: str, tmp_path: Path) -> None:
    (contents, expected), pack = CASES[case], load_pack()
    statements = read_statements(tmp_path, contents)

    def judge(seen: str | Fingerprint) -> str:
        if isinstance(seen, str):
            seen = Fingerprint(server=seen) if "/" in seen else Fingerprint(banner=seen)
        (software,) = [each for each in identify(seen, pack, {}) if each.version]
        own = [each for each in statements if each.range.product in software.search_names]
        return " ".join(
            each.verdict for each in assess(software, own, pack.scheme(software.product)).values() if each
        )

    assert {seen: judge(seen) for seen in expected} == expected


def flaws(name: str, *ranges: tuple[str, str]) -> list[bytes]:
    """Return one CVE for each range, numbered from CVE-2099-1000."""
    return [
        nvd(cpe(f"a:{name}:{name}", *each)).replace(b"-1000", b"-100%d" % number)
        for number, each in enumerate(ranges)
    ]


OPENSSL = flaws("openssl", ("1.1.1", "3.1.1"), ("3.1.0", "3.1.4"), ("3.1.4", "3.1.5"), ("3.4.0", "3.4.2"))
FIRST = {"CVE-2099-1000"}


@pytest.mark.parametrize(
    ("server", "contents", "expected"),
    [
        ("OpenSSL/1.1.1g", OPENSSL, Upgrade("3.1.5", FIRST)),
        (
            "OpenSSL/1.1.1g",
            [*OPENSSL, eol("openssl:openssl", {"3.4": "3.4.1", "3.5": "3.5.0"}, {"1.1.1": "", "3.1": ""})],
            Upgrade("3.4.2", FIRST),
        ),
        ("Python/2.7.18", flaws("python", ("2.0", "3.9.1"), ("2.0", "3.15.0a6")), Upgrade("3.9.1", FIRST, 1)),
        ("Jenkins/2.430.1", [JENKINS_RECORD], Upgrade("2.440.1", FIRST)),
        ("Jenkins/2.430", [JENKINS_RECORD], Upgrade("2.442", FIRST)),
    ],
    ids=["clean", "supported", "no pre-release", "LTS", "weekly"],
)
def test_upgrade_advice(server: str, contents: list[bytes], expected: Upgrade, tmp_path: Path) -> None:
    statements, (software,) = (
        read_statements(tmp_path, contents),
        identify(Fingerprint(server=server), load_pack(), {}),
    )
    scheme = load_pack().scheme(software.product)
    found = {subject: each for subject, each in assess(software, statements, scheme).items() if each}

    assert plan_upgrade(software, found, statements, scheme) == expected


@pytest.mark.parametrize(
    ("version", "expected"),
    {"7": True, "7.98": True, "9": True, "10.1.8": True, "10": False, "10.10.1": False, "70": False}.items(),
)
def test_a_release_is_retired_if_every_line_that_it_may_mean_is(
    version: str, expected: bool, tmp_path: Path
) -> None:
    feeds = [
        eol("drupal:drupal", {"10.10": ""}, dict.fromkeys(("7", "9.4", "9.5", "10.1"), "")),
        eol("namesake:drupal", {"7": ""}, {"70": ""}),
    ]
    (software,) = identify(Fingerprint(technologies={"Drupal": version}), load_pack(), {})

    assert is_retired(software.release, list_lines(software, read_statements(tmp_path, feeds))) is expected


@pytest.mark.parametrize(
    ("metrics", "score", "severity"),
    [
        ("AV:N/AC:L/AT:N/PR:N/UI:N/VC:H/VI:H/VA:H/SC:N/SI:N/SA:N", 9.3, "critical"),
        ("AV:N/AC:L/AT:N/PR:N/UI:N/VC:N/VI:N/VA:H/SC:N/SI:N/SA:N", 8.7, "high"),
        ("AV:L/AC:L/AT:P/PR:L/UI:N/VC:N/VI:N/VA:H/SC:N/SI:N/SA:N", 5.7, "medium"),
        ("AV:N/AC:L/AT:N/PR:N/UI:A/VC:N/VI:N/VA:N/SC:L/SI:L/SA:N", 5.1, "medium"),
    ],
)
def test_cvss_4_gives_a_severity(metrics: str, score: float, severity: str, tmp_path: Path) -> None:
    vector = f"CVSS:4.0/{metrics}"
    content = json.loads(osv(database_specific={})) | {"severity": [{"type": "CVSS_V4", "score": vector}]}

    (record,) = read(tmp_path, json.dumps(content).encode())

    assert (cvss.base_score(vector), record.severity) == (score, severity)


def test_a_bound_that_is_itself_vulnerable_is_no_fix(tmp_path: Path) -> None:
    (record,) = read(
        tmp_path, nvd(cpe("a:a:b", fixed="9.3"), cpe("a:a:b:9.3:p1"), cpe("a:a:b", "9.5", "9.8"))
    )

    assert [each.fixes for each in record.ranges] == ["9.8"]


def test_names_in_an_archive_are_not_paths(tmp_path: Path) -> None:
    assert read(tmp_path, zipped(zipped(cve()), str(tmp_path / "escaped.zip")))
    assert [each.name for each in tmp_path.iterdir()] == ["data.json"]


DAMAGED = {
    "premature EOF": nvd(cpe())[:-2],
    "ended before": gzip.compress(nvd(cpe()))[:-4],
    "end-of-stream": lzma.compress(tarred(nvd(cpe())))[:-4],
    "truncated": tarred(cve(), cve())[:1024],
    "not a zip": zipped(nvd(cpe()))[:-30],
    "unexpected character": b"<html>Too many requests",
    "larger than the limit": gzip.compress(b'{"vulnerabilities": ["' + b"a" * 500_000),
    "nested": zipped(zipped(zipped(zipped(b"{}")))),
}


def test_damaged_zstandard_entry_fails(tmp_path: Path) -> None:
    pytest.importorskip("compression.zstd")
    archive = io.BytesIO()
    with zipfile.ZipFile(archive, "w", zipfile.ZIP_ZSTANDARD) as file:
        file.writestr("a.json", nvd(cpe()))
    magic_number = b"\x28\xb5\x2f\xfd"

    assert read(tmp_path, archive.getvalue())
    with pytest.raises(MalformedDocument, match="cannot be read"):
        read(tmp_path, archive.getvalue().replace(magic_number, b"XXXX"), "nvd.json")


@pytest.mark.parametrize("reason", DAMAGED)
def test_damaged_files_fail(reason: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "MAX_ENTRY_BYTES", 200_000)

    with pytest.raises(MalformedDocument, match=f"nvd.json cannot be read: .*{reason}"):
        read(tmp_path, DAMAGED[reason], "nvd.json")


@pytest.mark.parametrize(
    ("first", "below", "inside", "outside", "fix"),
    [
        ("1.4.0", "1.4.0-beta.2", "1.4.0-beta.1", "1.4.0", "1.4.0-beta.2"),
        ("15.0.0-canary.0", "15.1.0-canary.9", "15.0.0", "15.1.0", ""),
        (None, "2.999.999", "2.2.4", "3.0.0", ""),
    ],
)
def test_ranges_of_retirejs(first: str | None, below: str, inside: str, outside: str, fix: str) -> None:
    library = {"extractors": {"func": []}, "vulnerabilities": [{"atOrAbove": first, "below": below}]}

    [record] = READERS["retirejs"](Json({"name": "a", "library": library}), datetime.now(UTC))

    [entry] = record.ranges
    assert [contains(entry.versions, each, "server") for each in (inside, outside)] == [True, False]
    assert entry.fixes == fix
