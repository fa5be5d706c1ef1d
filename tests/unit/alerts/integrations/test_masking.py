"""Masking of endpoint URLs in API responses and stored excerpts."""

import pytest

from runlane.alerts.integrations.transports.http_requests import redact_excerpt
from runlane.alerts.integrations.transports.masking import find_sensitive_parts, mask_config, mask_url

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
def test_masked_url_keeps_only_the_host_and_a_short_suffix(url: str, shown: str) -> None:
    assert mask_url(url) == shown


def test_only_urls_are_masked_in_a_configuration() -> None:
    config = {"url": f"https://a.test/{TOKEN}", "project": "SEC", "labels": ["x"], "thread_id": 7}

    assert mask_config(config) == {**config, "url": "https://a.test/***"}


@pytest.mark.parametrize("echoed", [f"no such key: {TOKEN}", f"at services/{TOKEN}", f'{{"k":"{TOKEN}"}}'])
def test_echoed_url_segment_is_masked(echoed: str) -> None:
    for url in (f"https://a.test/services/T0/{TOKEN}/in", f"https://a.test/in?a=1&key={TOKEN}"):
        assert TOKEN not in redact_excerpt(echoed, find_sensitive_parts(url))
