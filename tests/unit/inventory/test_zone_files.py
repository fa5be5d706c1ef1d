"""Zone files and lists become the records of hosts, or a clear error."""

import pytest

from runlane.core.errors import Invalid
from runlane.inventory.sources.model import build_inventory
from runlane.inventory.sources.zone_files import decode, parse_list, parse_zone

SOA = "SOA ns.corp.test. admin.corp.test. (1 60\n 60 60 60)"


@pytest.mark.parametrize(
    ("text", "origin"),
    [
        (f"@ {SOA}\r\nWWW 60 IN A 192.0.2.1 ; shop\r\n  TXT hello\r\n", "corp.test"),
        (f"corp.test. 1 IN {SOA}\nwww.corp.test. 1 IN A 192.0.2.1", None),
        (f"$ORIGIN .\n$TTL 1h\ncorp.test {SOA}\n$ORIGIN corp.test.\nwww A 192.0.2.1\n", None),
        (f"$ORIGIN corp.test.\n@ {SOA}\nwww A 192.0.2.1\nk._domainkey CNAME k.mail.test.\n@ MX 1 mx\n", None),
    ],
)
def test_notations_of_a_zone_give_the_same_records(text: str, origin: str | None) -> None:
    records = build_inventory(parse_zone(text, origin)).records

    assert list(records) == [("corp.test", "SOA", ""), ("www.corp.test", "A", "192.0.2.1")]


def test_vendor_records_are_read() -> None:
    text = "@ 600 IN A Parked\npc7 [AGE:3636304] 1200 A 192.0.2.7\n@ 0 WINS L2 C900 (\n 192.0.2.8 )\n"

    inventory = build_inventory(parse_zone(text + "shop 60 IN ALIAS vendor.test ; cdn", "corp.test"))

    assert not inventory.unreadable
    assert list(inventory.records) == [
        ("corp.test", "HOST", ""),
        ("pc7.corp.test", "A", "192.0.2.7"),
        ("shop.corp.test", "ALIAS", "vendor.test"),
    ]


@pytest.mark.parametrize(
    "record", ["db A 192.0", "db A", "db URL x", 'db TXT "a', "db X (\n\n 1 )", "d..b A"]
)
def test_invalid_record_costs_only_itself(record: str) -> None:
    text = f"@ {SOA}\n{record}\nwww CNAME db\n{record}"

    inventory = build_inventory(parse_zone(text, "corp.test"))

    assert inventory.records == {
        ("corp.test", "SOA", ""): False,
        ("www.corp.test", "CNAME", "db.corp.test"): False,
    }
    first, _ = inventory.unreadable
    assert first.startswith(f"Line 3 of the zone file is invalid: {record.splitlines()[0]!r}")


def test_utf16_needs_a_byte_order_mark() -> None:
    for encoding in ("utf-8", "utf-16-le", "utf-16-be"):
        assert decode("\ufeffa.test".encode(encoding)) == "a.test"
    with pytest.raises(Invalid, match="Save it as UTF-8"):
        decode("a.test".encode("utf-16-le"))


def test_apex_alias_and_generated_names_are_hosts() -> None:
    text = f"@ {SOA}\n@ NS ns\n@ CNAME site.vendor.test.\n$GENERATE 1-2 h$ A 192.0.2.$\n*.dev A 192.0.2.9\n"

    records = build_inventory(parse_zone(text, "corp.test")).records

    assert [each.name for each in records if each.is_host] == ["corp.test", "h1.corp.test", "h2.corp.test"]


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("www A 192.0.2.1\n", "zone's name is unknown"),
        ("www.dev A 192.0.2.1\n", "zone's name is unknown"),
        ("$INCLUDE /etc/passwd\n", "INCLUDE"),
        ("a.test. A 192.0.2.1\n$ORIGIN b..test.\n", "Line 2 "),
        ("a.test. SOA ns. admin. (1 60", "unbalanced parentheses"),
        ("<html>\n", "Line 1 "),
    ],
)
def test_invalid_zone_file_is_refused(text: str, error: str) -> None:
    with pytest.raises(Invalid, match=error):
        parse_zone(text, None)


@pytest.mark.parametrize("line", ["https://a.test", "192.0.2.0/28", "a.test b.test", "-oX", "127.1"])
def test_invalid_line_of_a_list_is_named(line: str) -> None:
    with pytest.raises(Invalid, match="Line 2 "):
        parse_list(f"a.test\n{line}\n")


@pytest.mark.parametrize(
    ("target", "is_dangling"),
    [
        ("removed", True),
        ("text", True),
        ("apps", True),
        ("alias", True),
        ("to-removed", True),
        ("to-www", False),
        ("WWW", False),
        ("a.b.apps", False),
        ("a.delegated", False),
        ("a.renamed", False),
        ("site.vendor.test.", False),
    ],
)
def test_alias_dangles_only_if_its_own_zone_shows_it(target: str, is_dangling: bool) -> None:
    text = f"@ {SOA}\n@ NS ns\nwww A 192.0.2.1\n*.apps A 192.0.2.1\ntext TXT a\ndelegated NS ns.test.\n"
    text += f"renamed DNAME other.test.\nto-removed CNAME removed\nto-www CNAME www\nalias CNAME {target}\n"

    records = build_inventory(parse_zone(text, "corp.test")).records
    assert [records[each] for each in records if each.name == "alias.corp.test"] == [is_dangling]


def test_name_with_a_leading_underscore_is_reported_unless_it_is_known_to_hold_data() -> None:
    aliases = ("_shop", "s1._domainkey", "_acme-challenge", "_" + "3f" * 16)
    text = "_app 60 IN A 192.0.2.1\n" + "".join(f"{name} 60 IN CNAME vendor.test.\n" for name in aliases)

    skipped = build_inventory(parse_zone(text, "corp.test")).skipped

    assert [name.strip("'.") for name in skipped] == ["_app.corp.test", "_shop.corp.test"]
