"""Builders of small scanner output files."""

import json

NMAP_XML = b"""<!-- A license header, which XML does not allow here. -->
<?xml version="1.0" encoding="UTF-8"?>
<!DOCTYPE nmaprun>
<nmaprun scanner="nmap" start="1700000000">
<hosthint><status state="up" reason="arp-response"/><address addr="10.0.0.9" addrtype="ipv4"/></hosthint>
<host><status state="up" reason="syn-ack"/><address addr="10.0.0.5" addrtype="ipv4"/>
<address addr="02:00:00:00:00:01" addrtype="mac"/>
<hostnames><hostname name="ptr.other.test" type="PTR"/><hostname name="app.lab.test" type="user"/></hostnames>
<ports><port protocol="tcp" portid="22"><state state="open"/>
<service name="ssh" product="OpenSSH" version="9.2" method="probed"><cpe>cpe:/a:openbsd:openssh:9.2</cpe>
</service><script id="vulners"><table key="cpe:/a:openbsd:openssh:9.2">
<table><elem key="id">CVE-2099-1</elem><elem key="cvss">9.8</elem></table></table></script></port>
<port protocol="tcp" portid="993"><state state="open"/><service name="imap" tunnel="ssl" method="table"/>
</port><port protocol="udp" portid="53"><state state="open"/></port>
<port protocol="udp" portid="69"><state state="open|filtered"/></port></ports>
<hostscript><script id="smb-vuln-sample" output="Risk factor: HIGH">
<table key="a"><elem key="title">Sample flaw</elem><elem key="state">VULNERABLE</elem></table>
<table key="b"><elem key="title">Patched flaw</elem><elem key="state">NOT VULNERABLE</elem></table>
</script></hostscript></host>
<host><status state="up" reason="echo-reply"/><address addr="10.0.0.6" addrtype="ipv4"/></host>
<host><status state="up" reason="user-set"/><address addr="10.0.0.7" addrtype="ipv4"/></host>
<host><status state="up"/><address addr="redacted" addrtype="ipv4"/>
<ports><port protocol="tcp" portid="80"><state state="open"/></port></ports></host>
</nmaprun>
"""


def nuclei_result(matched_at: str | None, **fields: object) -> dict[str, object]:
    """Build a result. Underscores in field names become hyphens."""
    result = {
        "template-id": "sample",
        "info": {"name": "Sample", "severity": "high"},
        "matched-at": matched_at,
    }
    return {**result, **{name.replace("_", "-"): value for name, value in fields.items()}}


def json_lines(*values: object) -> bytes:
    return "".join(f"{json.dumps(value)}\n" for value in values).encode()
