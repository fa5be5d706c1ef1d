"""Detection of server software and frameworks, such as nginx, from an HTTP response.

Each detection rule has a regular expression, which may capture the software's version in a group. To keep
matching fast, inputs are truncated and the expressions have no nested repetition.
"""

import re
from collections.abc import Iterable
from typing import Final

from runlane.scanning.probes.recog import find_product
from runlane.scanning.probes.responses import WebResponse
from runlane.scanning.tools.products import normalize_product

_MAX_TEXT: Final = 2_000
_VERSION: Final = r"(?:[/ ]v?(\d[\w.-]{0,30}))?"


# (technology, source of the text, pattern). An asset is the URL of a script or style sheet.
_PATTERNS: Final = (
    ("nginx", "header:server", rf"\bnginx\b{_VERSION}"),
    ("OpenResty", "header:server", rf"\bopenresty\b{_VERSION}"),
    ("Apache HTTP Server", "header:server", rf"\bApache\b(?!-Coyote){_VERSION}"),
    ("Apache Tomcat", "header:server", r"\bApache-Coyote\b"),
    ("Microsoft IIS", "header:server", rf"\bMicrosoft-IIS\b{_VERSION}"),
    ("lighttpd", "header:server", rf"\blighttpd\b{_VERSION}"),
    ("Caddy", "header:server", rf"\bCaddy\b{_VERSION}"),
    ("LiteSpeed", "header:server", rf"\bLiteSpeed\b{_VERSION}"),
    ("Envoy", "header:server", r"\benvoy\b"),
    ("Jetty", "header:server", r"\bJetty\((\d[\w.-]{0,30})\)"),
    ("gunicorn", "header:server", rf"\bgunicorn\b{_VERSION}"),
    ("uvicorn", "header:server", rf"\buvicorn\b{_VERSION}"),
    ("Werkzeug", "header:server", rf"\bWerkzeug\b{_VERSION}"),
    ("Python", "header:server", rf"\bC?Python\b{_VERSION}"),
    ("OpenSSL", "header:server", rf"\bOpenSSL\b{_VERSION}"),
    ("Cloudflare", "header:server", r"^cloudflare$"),
    ("Varnish", "header:via", r"\bvarnish\b"),
    ("PHP", "header:x-powered-by", rf"\bPHP\b{_VERSION}"),
    ("ASP.NET", "header:x-powered-by", r"\bASP\.NET\b"),
    ("ASP.NET", "header:x-aspnet-version", r"^(\d[\w.-]{0,30})"),
    ("Express", "header:x-powered-by", r"^Express$"),
    ("Next.js", "header:x-powered-by", rf"\bNext\.js\b{_VERSION}"),
    ("Drupal", "header:x-generator", r"\bDrupal\b(?: (\d[\w.-]{0,30}))?"),
    ("PHP", "cookie", r"^PHPSESSID$"),
    ("Java Servlet", "cookie", r"^JSESSIONID$"),
    ("ASP.NET", "cookie", r"^ASP\.NET_SessionId$"),
    ("Express", "cookie", r"^connect\.sid$"),
    ("Laravel", "cookie", r"^laravel_session$"),
    ("Django", "cookie", r"^csrftoken$"),
    ("Ruby on Rails", "cookie", r"^_rails_session$"),
    ("WordPress", "generator", rf"^WordPress{_VERSION}"),
    ("Drupal", "generator", rf"^Drupal{_VERSION}"),
    ("Joomla", "generator", r"^Joomla!"),
    ("TYPO3", "generator", rf"^TYPO3 CMS{_VERSION}"),
    ("Hugo", "generator", rf"^Hugo{_VERSION}"),
    ("Jekyll", "generator", rf"^Jekyll{_VERSION}"),
    ("Ghost", "generator", rf"^Ghost{_VERSION}"),
    ("MediaWiki", "generator", rf"^MediaWiki{_VERSION}"),
    ("Docusaurus", "generator", rf"^Docusaurus{_VERSION}"),
    ("Sphinx", "generator", rf"^Sphinx{_VERSION}"),
    ("WordPress", "asset", r"/wp-(?:content|includes)/"),
    ("jQuery", "asset", r"/jquery[.-](\d+\.\d+(?:\.\d+)?)(?:\.slim)?(?:\.min)?\.js"),
    ("Bootstrap", "asset", r"/bootstrap[@/](\d+\.\d+\.\d+)/"),
    ("Next.js", "asset", r"/_next/static/"),
    ("Nuxt", "asset", r"/_nuxt/"),
    ("PHP", "header:server", rf"\bPHP\b{_VERSION}"),
    ("Kestrel", "header:server", r"^Kestrel$"),
    ("MinIO", "header:server", r"^MinIO\b"),
    ("Webmin", "header:server", rf"^MiniServ{_VERSION}"),
    ("Amazon S3", "header:server", r"^AmazonS3$"),
    ("Amazon CloudFront", "header:via", r"\(CloudFront\)"),
    ("Jenkins", "header:x-jenkins", r"^(\d[\w.-]{0,30})"),
    ("Kibana", "header:kbn-name", r"."),
    ("Elasticsearch", "header:x-elastic-product", r"^Elasticsearch$"),
    ("Confluence", "header:x-confluence-request-time", r"."),
    ("GitLab", "cookie", r"^_gitlab_session$"),
    ("Gitea", "cookie", r"^i_like_gitea$"),
    ("Roundcube", "cookie", r"^roundcube_sessid$"),
    ("F5 BIG-IP", "cookie", r"^BIGipServer"),
    ("Grafana", "title", r"^Grafana$"),
    ("phpMyAdmin", "title", r"^phpMyAdmin$"),
    ("RabbitMQ", "title", r"^RabbitMQ Management$"),
    ("Swagger UI", "title", r"Swagger UI$"),
    ("Apache Tomcat", "title", r"^Apache Tomcat(?:/(\d[\w.-]{0,30}(?: \(\w{1,20}\))?)|$)"),
    ("Apache Tomcat", "body", r"<h3>Apache Tomcat/(\d[\w.-]{0,30}(?: \(\w{1,20}\))?)"),
    ("Tornado", "header:server", rf"^TornadoServer{_VERSION}"),
    ("CouchDB", "header:server", rf"^CouchDB{_VERSION}"),
    ("Squid", "header:server", rf"^squid{_VERSION}"),
    ("Tinyproxy", "header:server", rf"^tinyproxy{_VERSION}"),
    ("CUPS", "header:server", rf"^CUPS{_VERSION}"),
    ("Docker", "header:server", r"^Docker/(\d[\w.-]{0,30})"),
    ("Docker Registry", "header:docker-distribution-api-version", r"^registry/"),
    ("InfluxDB", "header:x-influxdb-version", r"^v?(\d[\w.-]{0,30})?"),
    ("ClickHouse", "header:x-clickhouse-summary", r"."),
    ("Kubernetes", "header:x-kubernetes-pf-flowschema-uid", r"."),
    ("etcd", "body", r'^\{"etcdserver":"(\d[\w.-]{0,30})'),
    ("Django", "title", r"^The install worked successfully!|\| Django site admin$|^DisallowedHost\s+at /"),
    ("Jupyter", "title", r"^Jupyter(?:Lab| Notebook| Server)$"),
    ("Prometheus", "title", r"^Prometheus Time Series Collection"),
    ("Supervisor", "title", r"^Supervisor Status$"),
    ("Apache Solr", "title", r"^Solr Admin$"),
    ("Consul", "title", r"^Consul by HashiCorp$"),
    ("HAProxy", "title", r"^Statistics Report for HAProxy"),
    ("Spring Boot", "body", r"^<html><body><h1>Whitelabel Error Page"),
)
_RULES: Final = tuple(
    (technology, source, re.compile(pattern, re.NOFLAG if source == "cookie" else re.IGNORECASE))
    for technology, source, pattern in _PATTERNS
)


def find_technologies(responses: Iterable[WebResponse]) -> list[dict[str, str | None]]:
    """Return the detected technologies as unique `{"name", "version"}` objects, sorted by name."""
    found: dict[str, str | None] = {}
    for texts in map(_texts_by_source, responses):
        unmatched = dict(texts)
        for technology, source, pattern in _RULES:
            for text in texts.get(source, ()):
                if match := pattern.search(text[:_MAX_TEXT]):
                    version = match[1] if match.re.groups else None
                    found[technology] = found.get(technology) or version
                    unmatched.pop(source, None)
        for source, values in unmatched.items():
            if values and (software := find_product(source, values[0])):
                technology = normalize_product(software[0])
                found[technology] = found.get(technology) or software[1]
    return [{"name": name, "version": version} for name, version in sorted(found.items())]


def _texts_by_source(response: WebResponse) -> dict[str, list[str]]:
    tags = response.page.tags
    metas = (tag.attributes for tag in tags if tag.name == "meta")
    assets = (tag.attributes.get("href" if tag.name == "link" else "src") for tag in tags)
    return {
        **{f"header:{name}": [value] for name, value in response.headers.items()},
        "body": [response.body[:_MAX_TEXT].decode(errors="replace")],
        "cookie": list(response.cookies),
        "title": [response.page.title or ""],
        "generator": [
            meta.get("content", "") for meta in metas if meta.get("name", "").lower() == "generator"
        ],
        "asset": [url for url in assets if url],
    }
