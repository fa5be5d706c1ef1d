"""Properties of target normalization and of the address policy across IP notations."""

from ipaddress import IPv4Address, IPv6Address, ip_network

from hypothesis import given
from hypothesis import strategies as st

from runlane.core.addresses import METADATA, is_allowed
from runlane.core.errors import Invalid
from runlane.core.hosts import MAX_NETWORK_ADDRESSES
from runlane.scanning.tools.targets import TargetKind, parse_target


@given(
    st.text()
    | st.ip_addresses().map(str)
    | st.from_regex(r"[a-zA-Z0-9.-]{1,30}(/[0-9]{1,3})?", fullmatch=True)
)
def test_target_normalization_is_idempotent(text: str) -> None:
    try:
        target = parse_target(text)
    except Invalid:
        return
    assert parse_target(target.value) == target
    assert target.value.isascii()
    assert not target.value.startswith("-")
    if target.kind is TargetKind.IP:
        assert is_allowed(target.value)
    if target.kind is TargetKind.CIDR:
        assert ip_network(target.value).num_addresses <= MAX_NETWORK_ADDRESSES


@given(st.ip_addresses(v=4))
def test_embedded_ipv4_address_is_treated_like_the_plain_one(address: IPv4Address) -> None:
    number = int(address)
    forms = [0xFFFF << 32 | number, 0x64_FF9B << 96 | number, 0x2002 << 112 | number << 80]

    for allow in ([], ["127.0.0.0/8"], ["0.0.0.0/0"]):
        assert {is_allowed(IPv6Address(form), allow) for form in forms} == {is_allowed(address, allow)}


@given(st.sampled_from(METADATA).flatmap(lambda network: st.ip_addresses(network=network)))
def test_metadata_is_never_allowed(address: IPv4Address | IPv6Address) -> None:
    assert not is_allowed(address, ["0.0.0.0/0", "::/0"])
