"""Version ranges, and the software that a service runs."""

import pytest

from runlane.knowledge.exposures.matching import nearest_fix
from runlane.knowledge.exposures.software import Fingerprint, identify
from runlane.knowledge.pack import load_pack
from runlane.knowledge.versions import Scheme, VersionRange


@pytest.mark.parametrize(
    ("scheme", "text", "inside", "outside"),
    [
        ("server", ">=2.4.9 <2.4.60", "2.4.9 2.4.10 2.4.60-rc1", "2.4.8 2.4.60 2.4.100"),
        ("server", "1.24", "1.24.0 v1.24", "1.24.1"),
        ("server", "1.1.1 through 1.1.1w", "1.1.1 1.1.1k", "1.1.1x 1.1.2"),
        ("server", "8.1.x", "8.1.0 8.1.99", "8.0.9 8.2.0"),
        ("server", "> 1.0, <= 1.2 || >= 3", "1.0.1 1.2 9.9", "1.0 2.0"),
        ("server", "9.0.0.M1 to 9.0.5", "9.0.0.M4 9.0.0", "8.5.99 9.0.6"),
        ("server", "<9.4.44.v20210927", "9.4.43 9.4.43.v20210629", "9.4.44"),
        ("openssh", "before 9.3p2", "9.3 9.3p1", "9.3p2 9.4 10.0p2"),
        ("openssh", "8.5p1-9.7", "8.5 9.7p1", "8.4p1 9.8p1"),
        ("pypi", ">=0 <2.0", "0a1 2.0rc1", "2.0.0 2.0.post1"),
        ("semver", "18.2.0 and earlier", "9.0.0 18.2.0-beta.1", "18.10.0"),
    ],
)
def test_range_membership(scheme: Scheme, text: str, inside: str, outside: str) -> None:
    parsed = VersionRange.parse(text, scheme)

    assert [version for version in f"{inside} {outside}".split() if version in parsed] == inside.split()
    assert VersionRange.parse(str(parsed), scheme) == parsed


@pytest.mark.parametrize(
    "text", ["", "*", "n/a", "<latest", "1.0, 2.0", ">=2 <1", "<3f8a9c1d2", "1" * 99, "٣.٤"]
)
def test_malformed_ranges_are_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="version"):
        VersionRange.parse(text, "server")


@pytest.mark.parametrize(
    ("fingerprint", "expected"),
    [
        (
            Fingerprint(server="Apache/2.4.58 (Unix) OpenSSL/1.1.1k"),
            {"apache-httpd": "2.4.58", "openssl": "1.1.1k"},
        ),
        (Fingerprint(server="Apache/2.4 mod_python/3.3.1"), {"mod-python": "3.3.1"}),
        (
            Fingerprint(server="Apache-Coyote/1.1", technologies={"Apache Tomcat": "1.1"}),
            {"apache-coyote": "1.1"},
        ),
        (Fingerprint(banner="SSH-2.0-OpenSSH_9.6p1 Ubuntu-3ubuntu13"), {"openssh": "9.6p1"}),
        (Fingerprint(banner="220 (vsFTPd 3.0.3)"), {"vsftpd": "3.0.3"}),
        (Fingerprint(technologies={"PHP": "8.2.7-1ubuntu2"}), {"php": "8.2.7"}),
        (Fingerprint("Apache httpd", "2.4.7"), {"apache-httpd": "2.4.7"}),
        (Fingerprint("vsftpd", "2.0.8 or later"), {}),
        (Fingerprint(cpe=("cpe:2.3:a:openbsd:openssh:9.3:p2:*",)), {"openssh": "9.3p2"}),
        (Fingerprint("nginx", "1.18.0", server="nginx/1.26.2"), {"nginx": "1.26.2"}),
    ],
)
def test_software_is_identified_only_by_exact_versions(
    fingerprint: Fingerprint, expected: dict[str, str]
) -> None:
    found = identify(fingerprint, load_pack(), {})

    assert {each.product: each.version for each in found if each.version} == expected


def test_nearest_fix_avoids_versions_that_another_source_calls_affected() -> None:
    assert nearest_fix("8.2.7", ["8.1.29", "8.2.19", "8.2.20", "8.3.8"], ["<8.2.20"], "server") == "8.2.20"
