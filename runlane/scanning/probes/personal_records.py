"""Detection of records about people, in JSON, HTML, CSV and XML. Evidence quotes no value."""

import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from typing import Final

from runlane.core.csv_tables import MalformedTable, normalize_heading, read_rows
from runlane.core.hosts import is_under
from runlane.scanning.probes.html_tables import Table, read_tables
from runlane.scanning.probes.responses import WebResponse
from runlane.scanning.tools.checks.model import find, find_all

_RECORDS_START: Final = re.compile(rb'\s*+(?:\{(?!\s*"(?:openapi|swagger)")[^\[]{0,200}+)?\[\s*+\{')
_PERSONAL_FIELD: Final = re.compile(
    r'(?i)"(password(?:_?hash|_?digest)?)":\s*+"[^"]|"([\w-]{1,40}+)":\s*+"([\w.+-]{1,64}+@[\w.-]{1,250}+)"'
)

_PRIVATE_FIELD: Final = (
    r'(?i)"(?:(?P<credential>(?:hashed_?)?pass(?:word|wd)(?:_?hash|_?digest)?|ssn|social_?security\w{0,10})'
    r'":\s*"[^"\s*]{4,}"|(?P<detail>birth_?(?:date|day)|date_?of_?birth|dob|\w{0,10}salary|iban)'
    r'":\s*"?[^"\s,}]{0,3}[1-9])'
)
_PASSWORD_LABEL: Final = r'(?i)"(?:password|\W?(?:redacted|filtered|hidden)\W?)"$'  # noqa: S105
_NAME_FIELD: Final = r'(?i)"(?:(?:first|last|full|sur|user)?_?name|login|user|employee)":\s*"[^"]'
_OWN_ADDRESS: Final = r'(?i)"(?:work|user|private)?_?e?[_-]?mail(?:_?address)?":\s*"([\w.+-]+@[\w.-]+)"'
_RECORDS_SAMPLE: Final = 200
"""The number of fields from which a list is judged."""

_SAMPLE_ROWS: Final = 50
_SAMPLE_CHARS: Final = 50_000
_TABLE_HINT: Final = (
    r"(?i)\w@\w[\w.-]*\s*[<,;\t|\"\r\n]|passw|\bssn\b|social.?security|birth|\bdob\b|salary|\biban\b"
)
"""What every table of interest has. Looking for it is much cheaper than reading the tables."""
_CSV_START: Final = re.compile(rb"(?:\xef\xbb\xbf)?[^\x00-\x08<{\[,;\t|]{0,200}+[,;\t|]")
_XML_START: Final = re.compile(
    rb"(?:\xef\xbb\xbf)?\s*+(?:<\?xml[^>]*+>\s*+)?+<(?!rss|feed|rdf|svg|project)\w"
)
"""The start of data. A feed or a package's description names its authors on purpose."""
_XML_FIELD: Final = re.compile(r'<([\w:-]{1,60}+)>([^<]{0,400}+)</|\s([\w:-]{1,60}+)="([^"]{0,400}+)"')
_ADDRESS: Final = re.compile(r"([\w.+-]{1,64}+)@((?:[\w-]{1,63}+\.){1,8}[a-z]{2,63})")
_SHARED_MAILBOX: Final = re.compile(r"info|[ck]onta[ck]t|sales|office|hello|support|service|mail|press|post")
_NAME_COLUMN: Final = re.compile(
    r"(?:first|last|full|sur|user|customer|employee)?name|login|user|customer|employee"
)
_CREDENTIAL_COLUMN: Final = re.compile(
    r"(?:hashed)?pass(?:word|wd)(?:hash|digest)?|ssn|socialsecurity\w{0,10}"
    r"|(?:ni|passport|nationalid|nationalinsurance)(?:number|no)|nino"
)
_DETAIL_COLUMN: Final = re.compile(r"birth(?:date|day)|dateofbirth|dob|\w{0,10}(salary)|iban")
_CONTACT_COLUMN: Final = re.compile(
    r"role|position|(?:job)?title|department|office|subject|topic|from|author|maintainer|website"
)
"""The columns of a list that tells visitors whom to write to, or who has written in public."""
_CONTACT_PAGE: Final = re.compile(
    r"(?i)(?<![a-z])(?:staff|team|faculty|board|committee|council(?:l?ors)?|trustees|officers|governors"
    r"|speakers|authors|dealers|contact us)(?![a-z])"
)
_SAMPLE_DOMAINS: Final = frozenset({"example.com", "example.net", "example.org"})
_ARTICLE: Final = r"(?i)<meta[^>]*(?:og:|generator)|rel=.?canonical|<(?:article|pre)\b"
"""The signs of a page that is written for the public, such as a tutorial with sample data."""


@dataclass(frozen=True, slots=True)
class _Listing:
    evidence: str
    is_certain: bool


def find_personal_records(response: WebResponse) -> str | None:
    """Return evidence if a JSON list has private fields, or the email addresses of users or of outsiders.

    A site publishes its own addresses on purpose, as in a list of its shops.
    """
    if private := list_private_fields(response):
        return f"The response lists records with the field {private[0]}."
    outsiders: dict[str, str] = {}
    for match in _PERSONAL_FIELD.finditer(response.text) if _RECORDS_START.match(response.body) else ():
        password, field, address = match.groups("")
        mailbox, _, domain = address.lower().partition("@")
        is_outsider = not (is_under(response.url.host, domain) or _SHARED_MAILBOX.fullmatch(mailbox))
        is_second = is_outsider and outsiders.setdefault(field, address) != address
        if password or is_second or response.url.path.rstrip("/").endswith("/users"):
            return f"The response lists records with the field {password or field}."
    return None


def list_private_fields(response: WebResponse) -> list[str]:
    """Return the fields that make a JSON list a certain leak, such as the salaries of people.

    One such detail is not enough without the people's own email addresses. Job offers have salaries too, and
    a club publishes its players' birth dates.
    """
    body = response.body
    if not _RECORDS_START.match(body):
        return []
    matches = list(islice(find_all(_PRIVATE_FIELD, body, _PASSWORD_LABEL), _RECORDS_SAMPLE))
    fields = sorted({(match[1] or match[2]).decode() for match in matches})
    addresses = [match[1] for match in islice(find_all(_OWN_ADDRESS, body), _RECORDS_SAMPLE)]
    has_own_addresses = 2 * len(set(addresses)) > len(addresses)
    has_names = find(_NAME_FIELD, body) is not None
    kinds = {"salary" if "salary" in name.lower() else name for name in fields}
    if len(kinds) > 1 or any(match[1] for match in matches):
        return fields if has_names or has_own_addresses else []
    return fields if has_own_addresses and (has_names or b'"title"' not in body) else []


def find_personal_table(response: WebResponse) -> str | None:
    """Return evidence if a page, or a CSV or XML file, has a table of people that does not look published."""
    return next((each.evidence for each in _judge_tables(response)), None)


def is_certain_leak(response: WebResponse) -> bool:
    """Return whether a response's records cannot be public on purpose, unlike a list of addresses."""
    return bool(list_private_fields(response)) or any(each.is_certain for each in _judge_tables(response))


def _judge_tables(response: WebResponse) -> Iterator[_Listing]:
    if response.status != 200:
        return
    if response.is_html and any(tag.name == "table" for tag in response.page.tags):
        tables = read_tables(response.text, _SAMPLE_ROWS) if find(_TABLE_HINT, response.body) else []
        is_article = bool(tables) and find(_ARTICLE, response.body) is not None
        readable = (each for each in tables if each.has_controls or not is_article)
        yield from filter(None, (_judge(each, response) for each in readable))
    elif (table := _read_csv(response) or _read_xml(response)) and (listing := _judge(table, response)):
        yield listing


def _read_csv(response: WebResponse) -> Table | None:
    is_code = response.is_script or response.content_type == "text/css"
    if is_code or not (_CSV_START.match(response.body) and find(_TABLE_HINT, response.body[:_SAMPLE_CHARS])):
        return None
    rows = []
    with suppress(MalformedTable):
        for row in islice(read_rows(response.text[:_SAMPLE_CHARS], is_strict=False), _SAMPLE_ROWS):
            rows.append(row.cells)  # The rows before an error count.
    return Table(rows)


def _read_xml(response: WebResponse) -> Table | None:
    """Read repeated elements as rows, and the elements or attributes in them as columns."""
    start = response.body[:_SAMPLE_CHARS]
    if response.is_html or not _XML_START.match(start) or not find(_TABLE_HINT, start):
        return None
    records: list[dict[str, str]] = [{}]
    for element, text, attribute, value in _XML_FIELD.findall(response.text[:_SAMPLE_CHARS]):
        if (name := element or attribute) in records[-1]:
            records.append({})
        records[-1][name] = (text or value).strip()
    headings = list(records[len(records) // 2])  # The first one also has the fields of the root.
    return Table([headings, *([each.get(name, "") for name in headings] for each in records[:_SAMPLE_ROWS])])


def _judge(table: Table, response: WebResponse) -> _Listing | None:
    headings, *rows = [row for row in table.rows if row[1:]] or [[]]
    if len(rows) < 2:
        return None
    columns = {
        (index, normalize_heading(heading[:100])): [cell for row in rows for cell in row[index : index + 1]]
        for index, heading in enumerate(headings)
    }
    addresses = max(map(_find_own_addresses, columns.values()), key=len)
    has_addresses = 2 * len(addresses) > len(rows)
    if has_addresses and not table.has_controls and {domain for _, domain in addresses} <= _SAMPLE_DOMAINS:
        return None
    filled = [
        name
        for (_, name), cells in columns.items()
        if 2 * sum(len(cell.strip("*•")) >= 4 for cell in cells) > len(rows)
    ]
    has_names = any(_NAME_COLUMN.fullmatch(name) for _, name in columns)
    credentials = list(filter(_CREDENTIAL_COLUMN.fullmatch, filled))
    details = {match[1] or match[0]: match[0] for match in map(_DETAIL_COLUMN.fullmatch, filled) if match}
    private = sorted((*credentials, *details.values()))
    if private and (has_addresses or (has_names and (credentials or len(details) > 1))):
        return _Listing(f"The response has a table of people with the column {private[0]}.", True)
    if not has_addresses:
        return None
    if table.has_controls:
        return _Listing("The page lists people with their email addresses, and offers to change them.", True)
    others = [domain for _, domain in addresses if not is_under(response.url.host, domain)]
    is_directory = table.has_mail_links or any(_CONTACT_COLUMN.fullmatch(name) for _, name in columns)
    is_directory |= _CONTACT_PAGE.search(f"{response.page.title} {response.url.path}") is not None
    is_page = response.is_html and not _CSV_START.match(response.body)
    # The staff of one organization share a domain, which need not be the site's.
    if len(others) < 2 or (is_page and (is_directory or len(set(others)) < 2)):
        return None
    return _Listing("The response has a table of people with their email addresses.", False)


def _find_own_addresses(cells: list[str]) -> set[tuple[str, str]]:
    """Return the mailbox and the domain of each cell that is one person's email address."""
    matches = filter(None, (_ADDRESS.fullmatch(cell.lower()) for cell in cells))
    return {(each[1], each[2]) for each in matches if not _SHARED_MAILBOX.fullmatch(each[1])}
