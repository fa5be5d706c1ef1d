"""Parsing of nmap's XML output, including truncated and hostile input."""

from collections.abc import Iterable

from hypothesis import given
from hypothesis import strategies as st

from runlane.scanning.tools import Category
from runlane.scanning.tools.adapters import nmap
from runlane.scanning.tools.adapters.adapter import ProcessResult, RawRecord
from runlane.scanning.tools.records import MalformedRecord
from tests.support.scanner.program_jobs import is_readable

NMAP = """<?xml version="1.0" encoding="UTF-8"?>
<!DOCTYPE nmaprun>
<?xml-stylesheet href="file:///usr/bin/../share/nmap/nmap.xsl" type="text/xsl"?>
<nmaprun scanner="nmap" args="nmap -oX - 127.7.0.11" start="1796060024" version="7.93">
<scaninfo type="connect" protocol="tcp" numservices="3" services="12222,18080,18443"/>
<taskprogress task="NSE" time="1796060025" percent="0.00"/>
<host starttime="1796060025" endtime="1796060029"><status state="up" reason="user-set" reason_ttl="0"/>
<address addr="{address}" addrtype="{kind}"/>
<hostnames>
</hostnames>
<ports><extraports state="closed" count="1"><extrareasons reason="conn-refused" count="1"/></extraports>
<port protocol="tcp" portid="12222"><state state="open" reason="syn-ack" reason_ttl="0"/><service name="ssh" \
method="table" conf="3"/><script id="banner" output="SSH-2.0-OpenSSH_9.6"/></port>
<port protocol="tcp" portid="18443"><state state="open" reason="syn-ack" reason_ttl="0"/>\
<service name="https" tunnel="ssl" method="probed" conf="10"/></port>
<port protocol="tcp" portid="18444"><state state="filtered" reason="no-response" reason_ttl="0"/></port>
</ports>
</host>
<runstats><finished time="1796060029" elapsed="4.34" exit="success"/><hosts up="1" down="0" total="1"/>
</runstats>
</nmaprun>
"""


def read_nmap(
    text: str, address: str = "127.7.0.11"
) -> tuple[list[RawRecord], list[str], nmap.NmapXmlReader]:
    reader = nmap.NmapXmlReader(address, "12222,18080,18443")
    found: list[RawRecord] = []
    errors: list[str] = []
    for line in text.encode().split(b"\n"):
        try:
            found.extend(reader.feed(line))
        except MalformedRecord as error:
            errors.append(error.reason)
    return found, errors, reader


def port_numbers(found: Iterable[RawRecord]) -> list[object]:
    return [record["port"] for record in found]


def test_open_ports_are_parsed() -> None:
    records, errors, reader = read_nmap(NMAP.format(address="127.7.0.11", kind="ipv4"))

    assert errors == []
    assert [
        [record[name] for name in ("port", "protocol", "address", "banner", "tls")] for record in records
    ] == [
        [12222, "tcp", "127.7.0.11", "SSH-2.0-OpenSSH_9.6", None],
        [18443, "tcp", "127.7.0.11", None, True],
    ]
    assert is_readable(Category.PORTS_SCANNER, *records)
    conclusion = reader.conclude(ProcessResult(0, ""))
    assert (conclusion.complete, conclusion.failure) == (True, None)
    assert conclusion.coverage == {"ports": "12222,18080,18443", "protocol": "tcp", "address": "127.7.0.11"}


def test_refused_connections_show_that_the_host_is_up() -> None:
    refused = NMAP.format(address="127.7.0.11", kind="ipv4").replace('"open"', '"filtered"')
    silent = refused.replace('"closed"', '"filtered"')

    assert read_nmap(refused)[2].conclude(ProcessResult(0, "")).reachable
    assert not read_nmap(silent)[2].conclude(ProcessResult(0, "")).reachable


def test_ipv6_host_is_parsed() -> None:
    records, errors, _ = read_nmap(NMAP.format(address="0:0:0:0:0:0:0:1", kind="ipv6"), "::1")

    assert errors == []
    assert {record["address"] for record in records} == {"::1"}
    assert is_readable(Category.PORTS_SCANNER, *records)


def test_truncated_xml_keeps_earlier_ports() -> None:
    text = NMAP.format(address="127.7.0.11", kind="ipv4")

    records, errors, reader = read_nmap(text[: text.index('<port protocol="tcp" portid="18443"')])

    assert (port_numbers(records), errors) == ([12222], [])
    assert reader.conclude(ProcessResult(0, "")).failure == "The XML output is truncated."


def test_invalid_port_does_not_affect_others() -> None:
    text = NMAP.format(address="127.7.0.11", kind="ipv4").replace('portid="12222"', 'portid="99999999"')

    records, errors, reader = read_nmap(text)

    assert (port_numbers(records), len(errors)) == ([18443], 1)
    assert not reader.conclude(ProcessResult(0, "")).failure


def test_ports_of_another_host_are_rejected() -> None:
    records, errors, _ = read_nmap(NMAP.format(address="127.7.0.12", kind="ipv4"))

    assert records == []
    assert errors[0] == "nmap reported a port for 127.7.0.12 instead of the scanned address 127.7.0.11."


def test_entities_and_deep_nesting_are_rejected() -> None:
    bomb = NMAP.format(address="127.7.0.11", kind="ipv4").replace(
        "<!DOCTYPE nmaprun>", '<!DOCTYPE nmaprun [<!ENTITY a "aaaa"><!ENTITY b "&a;&a;">]>'
    )
    deep = f"<nmaprun>{'<host>' * 50}"

    assert read_nmap(bomb)[:2] == (
        [],
        ["The XML has an internal DTD subset. Remove the […] from its DOCTYPE."],
    )
    assert read_nmap(deep)[:2] == ([], ["The XML is nested more than 32 levels deep."])


def test_host_timeout_makes_the_result_incomplete() -> None:
    text = NMAP.format(address="127.7.0.11", kind="ipv4").replace("<host ", '<host timedout="true" ')

    conclusion = read_nmap(text)[2].conclude(ProcessResult(0, ""))

    assert (conclusion.complete, conclusion.note) == (False, "The host timed out. Raise the option 'host_s'.")


@given(st.binary(max_size=200))
def test_arbitrary_bytes_do_not_crash_the_reader(data: bytes) -> None:
    read_nmap(NMAP.format(address="127.7.0.11", kind="ipv4")[:700] + data.decode("latin-1"))
