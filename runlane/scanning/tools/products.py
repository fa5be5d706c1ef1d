"""The names of protocols and products, which every tool's records are converted to."""

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

NON_WEB_SERVICES: Final = frozenset(
    {
        *("ssh", "telnet", "ms-wbt-server", "vnc", "x11", "socks4", "socks5"),
        *("smtp", "imap", "pop3", "nntp", "xmpp", "irc", "ldap", "domain"),
        *("ftp", "rsync", "microsoft-ds", "msrpc", "rpcbind", "nfs", "svn"),
        *("mysql", "postgresql", "ms-sql-s", "oracle-tns", "mongodb", "cassandra", "bolt", "clickhouse"),
        *("redis", "memcached", "zookeeper", "epmd", "munin", "ajp13", "java-rmi", "jdwp"),
        *("amqp", "mqtt", "nats", "stomp", "kafka", "activemq", "beanstalkd", "gearman"),
    }
)
"""Protocols that rule out HTTP on their port. RTSP, SIP and HTTP/2 often share a port with it."""

_STARTTLS_SERVICES: Final = frozenset({"smtp", "imap", "pop3", "ftp"})

VAGUE_VERSION: Final = r"\.[xX*]| - | or "
"""A pattern, for Python and PostgreSQL, that finds nmap's `2.0.8 or later` and `3.X - 4.X`."""

_SERVICE_ALIASES: Final = {
    **dict.fromkeys(("https", "http-alt", "https-alt", "http-proxy", "docker", "ipp", "upnp"), "http"),
    **dict.fromkeys(("netbios-ssn", "smb"), "microsoft-ds"),
    **dict.fromkeys(("smtps", "submission"), "smtp"),
    **dict.fromkeys(("ldaps", "ldapssl"), "ldap"),
    **dict.fromkeys(("jabber", "xmpp-client", "xmpp-server"), "xmpp"),
    "apachemq": "activemq",
    "cassandra-native": "cassandra",
    "dns": "domain",
    "ftps": "ftp",
    "imaps": "imap",
    "memcache": "memcached",
    "mongod": "mongodb",
    "pop3s": "pop3",
    "rdp": "ms-wbt-server",
    "svnserve": "svn",
}

_PRODUCTS: Final = (
    "ActiveMQ|Apache ActiveMQ|ActiveMQ OpenWire transport", "Apache HTTP Server|Apache",
    "Apache Tomcat|Tomcat|Apache Tomcat/Coyote JSP engine", "BIND|ISC BIND", "Caddy",
    "Confluence|Atlassian Confluence", "CouchDB|Apache CouchDB", "Cyrus IMAP|Cyrus", "Django", "dnsmasq",
    "Docker Registry", "Dovecot", "Dropbear|Dropbear SSH", "Elasticsearch|Elasticsearch REST API", "Envoy",
    "etcd", "Exim", "Express|Node.js Express framework", "F5 BIG-IP|F5 BigIP", "FileZilla Server|FileZilla",
    "Grafana", "gunicorn", "HAProxy", "Jenkins", "Jetty|Eclipse Jetty", "jQuery",
    "Jupyter|JupyterLab|Jupyter Notebook|Jupyter Server", "Kestrel|Microsoft Kestrel", "lighttpd",
    "LiteSpeed", "MariaDB", "Memcached", "Microsoft FTP Service|Microsoft ftpd",
    "Microsoft IIS|IIS|Microsoft-IIS",
    "ASP.NET|Microsoft ASP.NET", "MinIO", "MongoDB", "MySQL", "nginx", "NSD|NLnet Labs NSD", "Nuxt|Nuxt.js",
    "OpenResty|OpenResty web app server", "OpenSMTPD", "OpenSSH", "OpenSSL", "PHP", "Postfix",
    "PostgreSQL|PostgreSQL DB", "ProFTPD", "Prometheus", "Pure-FTPd", "Python|CPython", "RabbitMQ",
    "Redis|Redis key-value store", "Samba", "Sendmail", "Squid", "Supervisor", "Tornado|TornadoServer",
    "TYPO3|TYPO3 CMS", "Unbound", "uvicorn", "Valkey", "Varnish", "vsftpd", "Webmin|MiniServ", "Werkzeug",
    "WordPress", "ZooKeeper|Apache ZooKeeper",
)  # fmt: skip
"""Each product's name, followed by the names that other tools use for it."""

_CPES: Final = {
    "ActiveMQ": "apache:activemq",
    "Apache HTTP Server": "apache:http_server apache:httpd",
    "Apache Tomcat": "apache:tomcat",
    "BIND": "isc:bind isc:bind_9",
    "Caddy": "caddyserver:caddy",
    "Confluence": "atlassian:confluence_server atlassian:confluence_data_center",
    "CouchDB": "apache:couchdb",
    "Cyrus IMAP": "cyrus:imap cyrusimap:cyrus_imap",
    "Django": "djangoproject:django",
    "dnsmasq": "thekelleys:dnsmasq",
    "Dropbear": "dropbear_ssh_project:dropbear_ssh",
    "Elasticsearch": "elastic:elasticsearch",
    "Envoy": "envoyproxy:envoy",
    "Exim": "exim:exim university_of_cambridge:exim",
    "FileZilla Server": "filezilla-project:filezilla_server",
    "gunicorn": "gunicorn:gunicorn benoitc:gunicorn",
    "Jetty": "eclipse:jetty mortbay:jetty",
    "Kibana": "elastic:kibana",
    "LiteSpeed": "litespeedtech:litespeed_web_server",
    "Microsoft IIS": "microsoft:internet_information_services microsoft:internet_information_server",
    "MySQL": "oracle:mysql oracle:mysql_server",
    "nginx": "f5:nginx f5:nginx_open_source",
    "NSD": "nlnetlabs:nsd nlnetlabs:name_server_daemon",
    "OpenSMTPD": "openbsd:opensmtpd",
    "OpenSSH": "openbsd:openssh",
    "Pure-FTPd": "pureftpd:pure-ftpd",
    "RabbitMQ": "vmware:rabbitmq pivotal_software:rabbitmq broadcom:rabbitmq_server",
    "Redis": "redis:redis redislabs:redis",
    "Supervisor": "supervisord:supervisor",
    "Tornado": "tornadoweb:tornado",
    "Unbound": "nlnetlabs:unbound",
    "uvicorn": "encode:uvicorn",
    "Valkey": "lfprojects:valkey",
    "Varnish": "varnish_cache_project:varnish_cache varnish-software:varnish_cache",
    "vsftpd": "vsftpd_project:vsftpd beasts:vsftpd",
    "Werkzeug": "palletsprojects:werkzeug pallets:werkzeug",
    "ZooKeeper": "apache:zookeeper",
}
"""The `vendor:product` names in advisories, where the product's name does not imply them."""

_NAMES: Final = {alias.lower(): names.split("|")[0] for names in _PRODUCTS for alias in names.split("|")}
_ROLE: Final = re.compile(r"(?<=\S) (?:(?:http|smtp|ftp|ssh|imap|pop3|smb|telnet)d|http proxy)$")
_MARIADB: Final = re.compile(r"(?:5\.5\.5-)?([\d.]+)-MariaDB")
_REVISION: Final = re.compile(
    r"(?:(?:Debian|Raspbian|Ubuntu)[ -]|-(?=[\d.]+(?:[+~]deb\d|ubuntu)))(\d[a-z0-9.+~]{0,60}+)(?![-:])"
)
_DISTRIBUTIONS: Final = {
    "ubuntu": r"ubuntu",
    "debian": r"\b(?:debian|raspbian)|[+~]deb\d+u",
    "redhat": r"\b(?:red ?hat|centos|rocky|almalinux|oracle linux)|\.el\d",
    **{name: rf"\b{name}" for name in ("fedora", "suse", "amazon", "freebsd", "netbsd")},
}


class Build(NamedTuple):
    """The distribution that packaged a program, and the package's revision, such as `2+deb12u3`, if known."""

    distribution: str = ""
    revision: str = ""

    @property
    def cpe(self) -> str:
        return f"cpe:/o:{self.distribution}:::{self.revision}".rstrip(":")


class Cpe(NamedTuple):
    """The leading attributes of a Common Platform Enumeration name. "Any" is empty."""

    part: str = ""
    vendor: str = ""
    product: str = ""
    version: str = ""
    update: str = ""
    edition: str = ""
    language: str = ""
    sw_edition: str = ""
    target_sw: str = ""

    @property
    def release(self) -> str:
        """The version with its update, such as `9.3p1`."""
        return self.version + (self.update if self.update[:1].isalpha() and self.version else "")


def parse_cpe(name: str) -> Cpe:
    """Parse a CPE 2.2 URI or 2.3 formatted string. Source: NISTIR 7695, section 6."""
    parts = re.split(r"(?<!\\):", name.removeprefix("cpe:/").removeprefix("cpe:2.3:"))
    return Cpe(*["" if part == "*" else part.replace("\\", "") for part in parts[: len(Cpe._fields)]])


def find_cpes(name: str) -> list[Cpe]:
    """Return the known CPEs of a product, given any tool's name for it."""
    return [Cpe("a", *each.split(":")) for each in _CPES.get(normalize_product(name), "").split()]


def find_build(text: str) -> Build:
    """Read a version with its remarks, such as `9.2p1 Debian-2+deb12u3` or `2.4.6 (CentOS)`."""
    for distribution, pattern in _DISTRIBUTIONS.items():
        if re.search(pattern, text, re.IGNORECASE):
            revision = _REVISION.search(text)
            return Build(distribution, revision[1] if revision else "")
    return Build()


def normalize_service(name: str | None) -> str | None:
    """Return the name of an application protocol without its TLS layer, such as `imap` for `imaps`."""
    name = (name or "").lower().removeprefix("ssl/")
    return None if name in {"", "ssl", "unknown", "tcpwrapped"} else _SERVICE_ALIASES.get(name, name)


def normalize_product(name: str) -> str:
    """Return a product's name in the inventory, such as `Exim` for `Exim smtpd`."""
    short = _ROLE.sub("", name)
    return _NAMES.get(name.lower()) or _NAMES.get(short.lower(), short)


def is_known_product(name: str) -> bool:
    """Return whether the names that different tools use for this product are known."""
    return name.lower() in _NAMES


def are_different_products(first: str, second: str) -> bool:
    """Return whether two normalized names cannot mean the same server. A fork passes for its origin."""
    is_fork = {first, second} in ({"MySQL", "MariaDB"}, {"Redis", "Valkey"})
    return first != second and not is_fork and is_known_product(first) and is_known_product(second)


def normalize_software(name: str, version: str | None, server: str | None = None) -> tuple[str, str | None]:
    """Return the product and version that a tool's report stands for.

    `server` is the `Server` header of the HTTP response that the report is based on.
    """
    name = normalize_product(name)
    if name in {"MySQL", "MariaDB"} and (match := _MARIADB.match(version or "")):
        return "MariaDB", match[1]
    if (name, version) == ("Samba", "4.6.2"):  # nmap 7.93 reports this for every later version too.
        return name, "4.6.2 or later"
    if name == "Flask" and f"Werkzeug/{version}" in (server or ""):  # httpx infers Flask from this header.
        return "Werkzeug", version
    return name, version


def merge_labels(labels: Iterable[str | None]) -> list[str]:
    """Return the distinct software labels. `nginx 1.22.1` replaces `nginx`."""
    unique = {label.lower(): label for label in labels if label}
    versioned = {key[: match.start()] for key in unique for match in re.finditer(r" \d", key)}
    return [label for key, label in unique.items() if key not in versioned]


def omit_binary(banner: str | None) -> str | None:
    """Return a banner unless it is binary, like MySQL's, whether raw or with nmap's escapes."""
    return None if re.search(r"[\x00-\x08\ufffd]|\\x(?:0[0-8]|FF)", banner or "") else banner


def may_receive_name(service: str | None, *, is_tls: bool | None) -> bool:
    """Return whether checks may tell a service the name by which it was reached, as HTTP and TLS do."""
    return bool(is_tls) or service not in NON_WEB_SERVICES or service in _STARTTLS_SERVICES
