"""What of an endpoint's address is shown, and what of it stands in no text that is kept."""

import pytest

from runlane.integrations.transports.http_requests import redact_excerpt
from runlane.integrations.transports.masking import find_sensitive_parts, mask_config, mask_url

TOKEN = "XQ4f9sYc7hQ2LmZ8"


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("https://hooks.example.com", "https://hooks.example.com"),
        ("https://hooks.example.com/", "https://hooks.example.com/"),
        ("https://hooks.example.com:8443/in", "https://hooks.example.com:8443/***"),
        (f"https://hooks.example.com/in/{TOKEN}", "https://hooks.example.com/***LmZ8"),
        (f"https://hooks.example.com?key={TOKEN}", "https://hooks.example.com/***LmZ8"),
        (f"https://me:{TOKEN}@hooks.example.com/", "https://hooks.example.com/"),
        (f"https://[::1/{TOKEN}", "***"),
    ],
)
def test_of_an_address_the_host_is_shown_and_a_hint_of_the_rest(url: str, shown: str) -> None:
    assert mask_url(url) == shown


def test_only_addresses_of_a_configuration_are_masked() -> None:
    config = {"url": f"https://a.test/{TOKEN}", "project": "SEC", "labels": ["x"], "thread_id": 7}

    assert mask_config(config) == {**config, "url": "https://a.test/***"}


@pytest.mark.parametrize("told", [f"no such key: {TOKEN}", f"at services/{TOKEN}", f'{{"k":"{TOKEN}"}}'])
def test_a_part_of_a_path_or_query_that_is_echoed_alone_is_masked(told: str) -> None:
    for url in (f"https://a.test/services/T0/{TOKEN}/in", f"https://a.test/in?a=1&key={TOKEN}"):
        assert TOKEN not in redact_excerpt(told, find_sensitive_parts(url))
