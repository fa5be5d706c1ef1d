"""The choice of a proxy from the environment."""

import pytest

from runlane.core.config import TemporalConfig
from runlane.core.errors import Invalid
from runlane.core.proxies import find_proxy


@pytest.mark.parametrize(
    ("url", "no_proxy", "is_proxied"),
    [
        ("https://a.example.test", "", True),
        ("https://a.example.test", "ample.test,example.test:8443,10.0.0.0/8", True),
        ("https://a.example.test", "x.test, .EXAMPLE.test", False),
        ("https://a.example.test:8443", "example.test:8443", False),
        ("https://a.example.test", "*", False),
        ("https://10.1.2.3", "10.0.0.0/8", False),
        ("https://[fd00::1]:8443", "[fd00::1]", False),
        ("https://localhost:8443", "", False),
        ("http://api:8300", "", False),
        ("gateway:7243", "", False),
    ],
)
def test_proxy_applies_to_https_outside_no_proxy(
    url: str, no_proxy: str, is_proxied: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("https_proxy", "proxy.test:3128")
    monkeypatch.setenv("NO_PROXY", no_proxy)

    assert bool(find_proxy(url)) == is_proxied


@pytest.mark.parametrize("value", ["socks5://u:hunter2@proxy:1080", "http://u:hunter2@proxy:x", "http://"])
def test_unusable_proxy_is_reported_without_its_password(value: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HTTPS_PROXY", value)
    monkeypatch.setenv("NO_PROXY", "")

    with pytest.raises(Invalid, match="HTTPS_PROXY") as raised:
        find_proxy("https://example.test")
    assert "hunter2" not in raised.value.detail


@pytest.mark.parametrize("host", ["example.test", "[fd00::1]"])
def test_tunnel_to_the_gateway_names_the_default_port(host: str) -> None:
    assert TemporalConfig(f"https://{host}").target == f"{host}:443"
