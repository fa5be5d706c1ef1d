"""Validation and normalization of project rules."""

import pytest

from runlane.inventory.projects.model import MAX_RULES, MembershipRule, RuleKind, parse_rules


@pytest.mark.parametrize(
    ("kind", "raw", "normalized"),
    [
        (RuleKind.DOMAIN, "*.Shop.Example.COM.", "shop.example.com"),
        (RuleKind.DOMAIN, "bücher.example", "xn--bcher-kva.example"),
        (RuleKind.CIDR, "192.0.2.7", "192.0.2.7/32"),
        (RuleKind.CIDR, "2001:DB8::/32", "2001:db8::/32"),
        (RuleKind.TARGET, "0190A6F0-0000-7000-8000-000000000001", "0190a6f0-0000-7000-8000-000000000001"),
        (RuleKind.PORT, "0443", "443"),
        (RuleKind.TECHNOLOGY, " Nginx ", "nginx"),
        (RuleKind.SEVERITY, "high", "high"),
        (RuleKind.TAG, "shop", "shop"),
    ],
)
def test_rule_is_normalized_idempotently(kind: RuleKind, raw: str, normalized: str) -> None:
    assert parse_rules([MembershipRule(kind, raw)]) == (
        {"rules.0.value": MembershipRule(kind, normalized)},
        {},
    )
    assert parse_rules([MembershipRule(kind, normalized)]) == (
        {"rules.0.value": MembershipRule(kind, normalized)},
        {},
    )


def test_all_invalid_rules_are_reported() -> None:
    wrong = [
        MembershipRule(RuleKind.DOMAIN, "not a name"),
        MembershipRule(RuleKind.DOMAIN, "192.0.2.1"),
        MembershipRule(RuleKind.CIDR, "192.0.2.1/24"),
        MembershipRule(RuleKind.CIDR, "example.com"),
        MembershipRule(RuleKind.TARGET, "example.com"),
        MembershipRule(RuleKind.TAG, "Not A Tag"),
        MembershipRule(RuleKind.PORT, "65536"),
        MembershipRule(RuleKind.PORT, "²"),
        MembershipRule(RuleKind.TECHNOLOGY, " "),
        MembershipRule(RuleKind.SEVERITY, "none"),
    ]

    normalized, errors = parse_rules([MembershipRule(RuleKind.TAG, "shop"), *wrong])

    assert normalized == {"rules.0.value": MembershipRule(RuleKind.TAG, "shop")}
    assert list(errors) == [f"rules.{number}.value" for number in range(1, len(wrong) + 1)]


def test_rule_count_is_bounded() -> None:
    assert list(parse_rules([])[1]) == ["rules"]
    assert list(parse_rules([MembershipRule(RuleKind.PORT, "1")] * (MAX_RULES + 1))[1]) == ["rules"]
