"""The manifest that is derived from a scenario, and the comparison with an inventory."""

from collections import Counter

import pytest

from runlane.core.errors import Invalid
from runlane.local.lab.expectations import derive_manifest
from runlane.local.lab.manifest import Inventory, LabManifest, compare
from runlane.local.lab.model import Scenario
from runlane.local.lab.network import parse_base
from runlane.local.lab.scenario import FULL, SMALL, find_scenario
from runlane.scanning.tools.urls import parse_url

FIRST_EPHEMERAL_PORT = 32768


def derive(scenario: Scenario, base: str = "127.7.0.0/24") -> LabManifest:
    network = parse_base(base)
    return derive_manifest(scenario.with_ipv6_port(network.ipv6_port), network)


@pytest.fixture(scope="module")
def full() -> LabManifest:
    return derive(FULL)


@pytest.fixture(scope="module")
def small() -> LabManifest:
    return derive(SMALL)


def test_full_scenario_is_as_large_as_documented(full: LabManifest) -> None:
    assert len({asset.address for asset in full.hosts}) >= 10
    assert sum(len(machine.listeners) for machine in FULL.machines) >= 16
    assert len({page.url for page in full.urls}) >= 36
    assert len(full.findings) >= 9


def test_full_scenario_plants_every_check(full: LabManifest) -> None:
    assert {finding.check for finding in full.findings} == {
        "cleartext-password-form",
        "exposed-git",
        "exposed-env",
        "directory-listing",
        "missing-security-headers",
        "open-zone-transfer",
        "dmarc-missing",
        "mta-sts-missing",
        "tls-expired",
        "tls-self-signed",
        "imap-cleartext",
        "default-login",
    }


def test_small_scenario_has_the_expected_inventory(small: LabManifest) -> None:
    assert sorted(small.inventory().keys()) == [
        "finding exposed-git http://www.lab.test:18080/.git/HEAD",
        "finding missing-security-headers http://www.lab.test:18080/",
        "host lab.test",
        "host mail.lab.test",
        "host ns1.lab.test",
        "host www.lab.test",
        "service mail.lab.test:12525/tcp",
        "service www.lab.test:18080/tcp",
        "url http://www.lab.test:18080/",
        "url http://www.lab.test:18080/page-1",
        "url http://www.lab.test:18080/page-2",
        "web http://www.lab.test:18080/ 200",
    ]


@pytest.mark.parametrize("scenario", [FULL, SMALL], ids=lambda scenario: scenario.name)
def test_manifest_has_no_duplicates(scenario: Scenario) -> None:
    manifest = derive(scenario)
    counted = Counter(
        [asset.name for asset in manifest.hosts]
        + [f"{service.host}:{service.port}" for service in manifest.services]
        + [f"web {service.url}" for service in manifest.web]
        + [page.url for page in manifest.urls]
        + [f"{finding.check} {finding.location}" for finding in manifest.findings]
    )

    assert [key for key, count in counted.items() if count > 1] == []


def test_urls_are_normalized(full: LabManifest) -> None:
    urls = [*(page.url for page in full.urls), *(f.location for f in full.findings if "/" in f.location)]

    assert [url for url in urls if str(parse_url(url)) != url] == []


def test_ports_are_below_the_ephemeral_range(full: LabManifest) -> None:
    assert all(1024 <= port < FIRST_EPHEMERAL_PORT for port in full.ports)
    assert full.port_list == ",".join(str(port) for port in sorted(full.ports))


def test_names_sharing_an_address_each_list_its_services(full: LabManifest) -> None:
    ports = {
        host: sorted(service.port for service in full.services if service.host == host)
        for host in ("app.lab.test", "shop.lab.test")
    }

    assert ports["app.lab.test"] == ports["shop.lab.test"] != []


def test_virtual_hosts_on_one_port_have_their_own_content(full: LabManifest) -> None:
    titles = {service.url: service.title for service in full.web}

    assert titles["http://app.lab.test:18080/"] != titles["http://shop.lab.test:18080/"]


def test_alias_has_a_cname_record_and_the_resolved_address(full: LabManifest) -> None:
    www = next(asset for asset in full.hosts if asset.name == "www.lab.test")

    assert www.records == {"CNAME": ("lab.test.",)}
    assert www.address == "127.7.0.10"


def test_zone_without_an_address_is_an_asset_without_services(small: LabManifest) -> None:
    apex = next(asset for asset in small.hosts if asset.name == "lab.test")

    assert apex.address is None
    assert apex.records.keys() == {"SOA", "NS", "TXT"}
    assert [service for service in small.services if service.host == apex.name] == []


def test_wildcard_is_not_an_asset(full: LabManifest) -> None:
    assert not any("*" in asset.name for asset in full.hosts)
    assert [asset.name for asset in full.hosts if asset.name.endswith(".dev.lab.test")] == []


def test_crawl_stops_at_depth_three(full: LabManifest) -> None:
    months = {page.url.partition("month=")[2]: page.depth for page in full.urls if "month=" in page.url}

    assert months == {"1": 1, "2": 2, "3": 3}


def test_crawl_stays_on_its_origin(full: LabManifest) -> None:
    assert [page.url for page in full.urls if page.url.startswith("http://lab.test:18080/")] == [
        "http://lab.test:18080/"
    ]
    assert not any("elsewhere" in page.url for page in full.urls)


def test_redirecting_service_keeps_its_3xx_status(full: LabManifest) -> None:
    web = next(service for service in full.web if service.url == "http://www.lab.test:18080/")

    assert (web.status, web.location) == (301, "https://www.lab.test:18443/")


@pytest.mark.parametrize("host", ["blog", "static", "status", "www"])
def test_decoys_have_no_finding(full: LabManifest, host: str) -> None:
    assert [finding for finding in full.findings if f"{host}.lab.test" in finding.location] == []


def test_non_html_service_needs_no_security_headers(full: LabManifest) -> None:
    checks = {finding.check for finding in full.findings if "//api.lab.test" in finding.location}

    assert checks == {"exposed-env"}


def test_base_network_changes_addresses_and_the_port_of_the_ipv6_machine() -> None:
    here, there = derive(FULL), derive(FULL, "127.9.3.0/24")
    moved = [key for key in here.inventory().keys() ^ there.inventory().keys() if "six.lab.test" not in key]

    assert moved == []
    assert {asset.address for asset in there.hosts} & {asset.address for asset in here.hosts} == {"::1"}
    assert set(here.ports) ^ set(there.ports) == {
        parse_base("127.7.0.0/24").ipv6_port,
        parse_base("127.9.3.0/24").ipv6_port,
    }


def test_ipv6_machine_is_included_only_if_ipv6_is_available(full: LabManifest) -> None:
    six = next(asset for asset in full.hosts if asset.name == "six.lab.test")
    without = derive_manifest(FULL.with_ipv6_port(None), parse_base("127.7.0.0/24"))

    assert (six.address, six.records) == ("::1", {"AAAA": ("::1",)})
    assert full.networks == ("127.7.0.0/24", "::1/128")
    assert without.networks == ("127.7.0.0/24",)
    assert not [asset for asset in without.hosts if asset.name == "six.lab.test"]


def test_pages_behind_a_login_are_not_expected(full: LabManifest) -> None:
    everything = full.inventory().keys()

    assert sorted(key for key in everything if "admin.lab.test:18080" in key) == [
        "finding cleartext-password-form http://admin.lab.test:18080/",
        "finding default-login http://admin.lab.test:18080/",
        "service admin.lab.test:18080/tcp",
        "url http://admin.lab.test:18080/",
        "web http://admin.lab.test:18080/ 401",
    ]


def test_public_sites_have_distinct_favicon_hashes(full: LabManifest) -> None:
    hashes = {
        service.url: service.favicon_sha256 for service in full.web if service.favicon_sha256 is not None
    }

    assert len(set(hashes.values())) >= 2
    assert "http://admin.lab.test:18080/" not in hashes


def test_complete_inventory_shows_no_difference(full: LabManifest) -> None:
    assert not compare(full, full.inventory())


def test_compare_reports_missing_and_unexpected_keys(small: LabManifest) -> None:
    found = small.inventory()
    found.hosts.remove("host mail.lab.test")
    found.services.add("service www.lab.test:22/tcp")

    difference = compare(small, found)

    assert difference
    assert difference.missing == ["host mail.lab.test"]
    assert difference.unexpected == ["service www.lab.test:22/tcp"]


def test_empty_inventory_misses_everything(small: LabManifest) -> None:
    assert compare(small, Inventory()).missing == sorted(small.inventory().keys())


def test_unknown_scenario_error_lists_the_valid_names() -> None:
    with pytest.raises(Invalid, match="full or small"):
        find_scenario("huge")


def test_only_screenshots_of_login_prompts_are_optional(full: LabManifest) -> None:
    manifest = full.with_screenshots()

    missing = compare(manifest, full.inventory()).missing

    assert manifest.inventory().screenshots - set(missing) == {"screenshot http://admin.lab.test:18080/"}


def test_only_screenshots_become_optional(full: LabManifest) -> None:
    found = full.inventory()
    lost = found.hosts.pop()

    assert compare(full.with_screenshots(), found, require_screenshots=False).missing == [lost]
