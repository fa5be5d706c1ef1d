"""The allow lists of a scan without the option `intrusive`: the URLs that it may request and the ports that
it may send to.

Many applications act on a GET request, and an action can have any name in any language. A URL is therefore
harmless only if all of its parts are known. Source: `docs/adr/0037-harmless-by-default.md`.
"""

import re
from dataclasses import replace
from functools import lru_cache
from typing import Final

from runlane.scanning.tools.checks import builtin_checks
from runlane.scanning.tools.checks.model import compile_pattern
from runlane.scanning.tools.portlists import PRINTER_PORTS
from runlane.scanning.tools.urls import Url

_PAGE_WORDS: Final = """
    about accessibility account accounts addresses admin administration administrator agenda albums alerts
    announcements api apis app applications apps archives article articles artifacts assets attachments audio
    auth author authors awards backups binaries biography blog blogs books branches brands brochures browse
    builds bundles calendar campaigns careers cart cases catalog catalogs catalogue categories category
    certificates changelog channels charts clients collections comments community companies company compliance
    components conditions configs console contact contacts content contents contracts cookies countries
    courses css csv currencies customers dashboard dashboards databases datasets datasheets departments
    details developer developers devices diagrams directory doc docs documentation documents downloads drafts
    drivers dumps editions employees endpoints enterprise environments error errors events examples exports
    extensions faq faqs features feeds files firmware folders fonts forms forum forums gallery glossary graphs
    groups guide guides handbook health help history home icons images img imports imprint index industries
    info infrastructure installers integrations intranet investors invoices issues item items jobs js keys
    knowledge knowledgebase labs landing languages leadership legal lessons letters library license licenses
    links lists locations login logos logs magazine main manual manuals maps materials me media meetings
    members menu messages metrics models modules movies music news newsletters newsroom nodes notices
    notifications of offers offices openapi orders organizations our overview page pages papers partners
    payments pdf pdfs people photos pictures plans platform plugins podcasts policies policy portal portfolio
    posts presentations press prices pricing privacy product products profile profiles programs projects
    public publications questions readme receipts recipes recordings records reference regions releases
    reports repositories resources rest results reviews roadmap roles rooms rss rules samples schedules schema
    schemas screenshots scripts sdk search sections security servers services settings sheets shipments shop
    signin site sitemap sites slides snapshots snippets software solutions sources specs spreadsheets
    statements static statistics stats status stores stories styles subscriptions summary support swagger
    tables tags targets tasks team teams technology templates tenants terms testimonials themes thumbnails
    tickets timeline topics transactions transcripts tutorials ui uploads us users version versions video
    videos web webinars welcome whitepapers widgets wiki workspaces wp www xml
    de en es fr it ja nl pt zh datenschutz impressum kontakt
""".split()  # noqa: SIM905
"""Words that name something to read. A word that is also a usual command, such as `export`, is left out, but
its plural names a collection."""

_TOP_DIRECTORIES: Final = """
    archive archives backup backups beta conf config data db demo dev drafts internal legacy lib logs old
    private secret src staging temp test tests tmp upload vendor
    bak bills cache claims contractors dav deliveries dist distributors dropbox exchange extras fileshare
    forwarders handouts inbox inc includes incoming leaflets lectures minutes misc outgoing payslips permits
    pricelists promotions proposals pub rates recruitment rentals repairs reservations returns scans share
    shares site-old snaps stuff tariffs tenders timetables tours transfers vacancies warranty webdav workshops
""".split()  # noqa: SIM905
"""Names that are harmless only as the first directory of a path: `/backup/`, but not `/sites/1/backup/`."""

_APPLICATIONS: Final = """
    academy accounting affiliate agent alerting alpha analytics backend backoffice beta bi billing board
    booking bookings bucket bugs business campaigns cdn chat ci classic client clients cloud cms config corp
    corporate crm customer daily dashboards data database db dba dbadmin dealer demo desk dev development
    devops employee engineering erp expenses extranet finance financial fleet frontend gateway git helpdesk hr
    hub infra insights internal inventory invoices it kb kiosk lab learning legacy lms logistics mail
    management manager marketing merchant middleware mobile monitor monitoring monthly network nightly
    notebook notebooks notes observability office old operations ops orders packages panel partner payments
    payroll personal photos planner preprod private prod production promo pypi qa quotes registry repo
    reporting repos reseller sales sandbox secure server service shared shipping sql sso staff staging storage
    store supplier suppliers surveys sys sysadmin system telemetry temp tickets timesheet timesheets tmp
    tooling tools tracker training uat utilities utils vault vendor vendors warehouse webapp webmail weekly
    actuator adminer airflow akhq alertmanager alloy argo argocd artifactory authentik awx blackbox bookstack
    cacti cadvisor cerebro checkmk chronograf clickhouse cockpit confluence consul couchdb directus django
    dokuwiki dozzle drupal elastic elasticsearch flask flower forgejo gerrit gitea gitlab glances glpi gogs
    grafana graphiql graphite graylog hangfire haproxy harbor hasura horizon icinga influxdb jaeger jenkins
    jira joomla jupyter jupyterhub kafdrop kafka karma keycloak kiali kibana kubernetes laravel librenms loki
    magento mailhog mailpit mantis mariadb matomo mattermost mediawiki metabase mimir minio mlflow mongo
    mongodb moodle munin mysql nagios netbox netdata nextcloud nexus nifi nomad odoo opensearch owncloud
    pgadmin pghero pgweb php phpldapadmin phpmyadmin phppgadmin piwik pma portainer postgres postgresql prom
    prometheus pushgateway rabbitmq rancher redash redis redmine redoc roundcube rundeck sentry sidekiq solr
    sonar sonarqube splunk sqlite strapi superset supervisor teamcity telescope tempo thanos tomcat traefik
    typo3 victoriametrics vmalert vmui webmin wordpress youtrack zabbix zipkin
    dealers influx ledger loyalty members reception rewards routing stock tracking wms
""".split()  # noqa: SIM905
"""Departments, kinds of software and products, under whose names a proxy serves an application."""

_WORD: Final = rf"(?:{'|'.join(_PAGE_WORDS)}|v?[0-9]+)"
_NAME: Final = rf"{_WORD}(?:[-_]{_WORD})*"
_APPLICATION: Final = (
    rf"(?:{_WORD}[-_])?(?:{'|'.join(_APPLICATIONS)})(?:[-_](?:{_WORD}|{'|'.join(_APPLICATIONS)})|[0-9])?"
)
_FILE_TYPE: Final = (
    r"(?:m?js|css|map|txt|md|pdf|ico|png|jpe?g|gif|svg|webp|avif|woff2?|[ot]tf|eot|mp[34]|webm)"
)
_MOUNT: Final = rf"(?:(?:apps?|internal|services|tools)/)?{_APPLICATION}"
_FOLDER: Final = rf"(?:(?:{'|'.join(_TOP_DIRECTORIES)})/|{_MOUNT}/)?(?:{_NAME}/)*"
_PAGE: Final = rf"(?:{_NAME}(?:\.(?:html?|php|aspx?|jsp|json|xml|{_FILE_TYPE}))?|default\.aspx?)?"
# A directory such as `run.php/` would be a program that gets the rest of the path as its argument.
_DIRECTORY: Final = r"\.?[\w@~+-]+(?:\.[0-9][\w-]*)*/"
_FILE_NAME: Final = rf"(?:[\w@~+.-]|%20)+\.{_FILE_TYPE}"
# A file type alone shows nothing, because frameworks route `/users/5/follow.js` like `/users/5/follow`.
_FILE: Final = (
    rf"(?:{_DIRECTORY})*(?:\.[\w.-]+|(?:assets|css|dist|fonts|js|lib|static|vendor|wp-content|wp-includes)/"
    rf"(?:[a-z_@][\w@~+-]*(?:\.[0-9][\w-]*)*/)*{_FILE_NAME})"
)
_PARAMETER: Final = (
    r"(?:(?:id|p|offset|year|month|(?:article|cat|category|item|page|post|product)(?:_?id)?)=[0-9]{1,12}"
    r"|(?:lang|locale|hl)=[a-z]{2}(?:[-_][a-z]{2})?|utm_[a-z]+=[\w.-]*)"
)
_QUERY: Final = rf"{_PARAMETER}(?:&{_PARAMETER})*"
_SELECTION: Final = (
    rf"(?:{_PARAMETER}|(?:q|query|search|keywords?|term|name|category|tag|sort|sku|slug)=(?:[\w+-]|%20)*"
    rf"|(?:f|file|filename|doc|document|name|page|path)=[\w/-]+\.(?:csv|html?|{_FILE_TYPE}))"
)
# Elsewhere these parameters may be commands: Drupal routes by `/?q=`.
_LOOKUP: Final = (
    r"(?:search|find|lookup|results|catalog|catalogue|shop|news|blog|faq|help|show|view|viewer"
    r"|(?:article|attachment|brand|brochure|datasheet|doc|document|download|image|item|manual|product)s?)"
    rf"(?:/|\.php|\.aspx?|\.jsp)?\?{_SELECTION}(?:&{_SELECTION})*"
)
"""A page that searches, or shows one entry or file."""
_VERSION: Final = r"(?:(?:v|ver|version|t|_)=[\w.-]+|[0-9][0-9a-f.]*|[0-9a-f]{8,64})"

_HARMLESS_TARGET: Final = (
    rf"/(?:{_MOUNT}|{_FOLDER}(?:{_PAGE}(?:\?{_QUERY})?|{_LOOKUP})|{_FILE}(?:\?{_VERSION})?)$"
)
"""Matches the path and query of a harmless URL, if case is ignored. The syntax is RE2's."""

_RETURN_PARAMETER: Final = re.compile(
    r"(?i)((?:next|continue|goto|target|dest|destination|redir|redirect|return|back|forward)"
    r"(?:[-_]?(?:to|url|uri|path))?|url|to|rd|service|came_from)=(?:https?(?::|%3A)|/|%2F).*"
)
"""A parameter that names the page to show next, with a URL or a path as its value."""
_REDIRECTOR: Final = re.compile(
    r"(?i)/(?:redirect|redirector|redir|link|out|outbound|external|go|goto|continue|lang|language|locale)"
    r"(?:/|\.php|\.aspx?)?"
)
_FOREIGN_URLS: Final = ("https://runlane.invalid/", "//runlane.invalid/")
"""The second passes an application's test for a leading slash."""

_KNOWN_SYSTEM_PORTS: Final = frozenset({
    21, 22, 23, 25, 53, *range(80, 91), 110, 111, 135, 139, 143, 389, 443, 444, 445, 465, 554, 587, 591, 631,
    636, 800, 801, 808, 843, 853, 873, 880, 888, 990, 992, 993, 995,
})  # fmt: skip
_DEVICE_PORTS: Final = (
    1911, 1962, 2404, 2455, 2575, 4001, 4840, 4911, 5006, 5007, 5094, 6101, 9600, 10001, 11112, 18245, 20000,
    20547, 44818,
)  # fmt: skip
"""The usual ports of industrial controllers, medical devices, serial converters and label printers."""

LISTEN_ONLY_PORTS: Final = frozenset({*range(1, 1_024), *_DEVICE_PORTS, *PRINTER_PORTS}) - _KNOWN_SYSTEM_PORTS
"""Ports that get no data unless they greet in a known protocol.

Ports below 1024 have assigned protocols, such as LPD on 515 and Modbus on 502, so only those whose protocols
the probes speak are exempt.
"""


def is_harmless(url: Url) -> bool:
    """Return whether a URL names a dot file or an asset, or a page whose path and query have known parts."""
    return _matches(_HARMLESS_TARGET, url)


def is_file(url: Url) -> bool:
    """Return whether a URL looks like a static file. It is harmless if a page loads it for every visitor."""
    return _matches(rf"/(?:{_DIRECTORY})*{_FILE_NAME}(?:\?{_VERSION})?$", url)


def _matches(pattern: str, url: Url) -> bool:
    return _matches_target(pattern, f"{url.path}?{url.query}" if url.query else url.path)


@lru_cache(maxsize=1_024)  # The pages of a site repeat their links.
def _matches_target(pattern: str, target: str) -> bool:
    return compile_pattern(f"(?i)^{pattern}").search(target.encode()) is not None


def has_harmless_query(url: Url) -> bool:
    """Return whether a URL has no query, or one that only selects a page or a language."""
    return not url.query or compile_pattern(f"(?i)^{_QUERY}$").search(url.query.encode()) is not None


def replace_destination(url: Url) -> list[Url]:
    """Point a link such as `/login?next=/` to a site that cannot exist, in each of `_FOREIGN_URLS`' forms.

    Returns nothing if the link has no such parameter, or is not harmless without it.
    """
    pairs = {pair: _RETURN_PARAMETER.fullmatch(pair) for pair in url.query.split("&")}
    rest = "&".join(pair for pair, match in pairs.items() if not match)
    path = "/" if _REDIRECTOR.fullmatch(url.path) else url.path
    if not any(pairs.values()) or not is_harmless(replace(url, path=path, query=rest)):
        return []
    return [
        replace(
            url, query="&".join(f"{match[1]}={foreign}" if match else pair for pair, match in pairs.items())
        )
        for foreign in _FOREIGN_URLS
    ]


def is_document(url: Url) -> bool:
    """Return whether a URL names an HTML file. Only the page that links to it can show that it is static."""
    return not url.query and re.fullmatch(r"(?:/[\w-]+)+\.html?", url.path) is not None


def may_send_to(port: int, service: str | None) -> bool:
    """Return whether a scan may send requests to an open TCP port, given its protocol if that is known."""
    return port not in LISTEN_ONLY_PORTS or any(
        service in each.services for each in builtin_checks().values()
    )
