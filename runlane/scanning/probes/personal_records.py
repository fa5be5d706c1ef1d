"""The judgement of whether a list of records is about people, and not meant to be public.

Evidence quotes no value.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from runlane.core.hosts import is_under
from runlane.scanning.probes.record_lists import JSON_LIST, RecordList, read_json, read_others
from runlane.scanning.probes.responses import WebResponse

_PERSONAL_FIELD: Final = re.compile(
    r'(?i)"(password(?:_?hash|_?digest)?)":\s*+"[^"]|"([\w-]{1,40}+)":\s*+"([\w.+-]{1,64}+@[\w.-]{1,250}+)"'
)
_ADDRESS: Final = re.compile(r"([\w.+-]{1,64}+)@((?:[\w-]{1,63}+\.){1,8}[a-z]{2,63})")
_SHARED_MAILBOX: Final = re.compile(r"info|[ck]onta[ck]t|sales|office|hello|support|service|mail|press|post")
_SAMPLE_DOMAINS: Final = frozenset({"example.com", "example.net", "example.org"})
_NAME_COLUMN: Final = re.compile(
    r"(?:first|last|full|sur|user|customer|employee)?name|login|user|customer|employee"
)
_CREDENTIAL_COLUMN: Final = re.compile(
    r"(?:hashed)?pass(?:word|wd)(?:hash|digest)?|ssn|socialsecurity\w{0,10}"
    r"|(?:ni|passport|nationalid|nationalinsurance)(?:number|no)|nino"
)
_NO_CREDENTIAL: Final = re.compile(r"(?i).{0,3}|[*•]+|password|\W?(?:redacted|filtered|hidden)\W?")
_DETAIL_COLUMN: Final = re.compile(r"birth(?:date|day)|dateofbirth|dob|\w{0,10}(salary)|iban")
_PLACE_COLUMN: Final = re.compile(r"lat|latitude|(?:opening)?hours")
_CONTACT_COLUMN: Final = re.compile(
    r"role|position|(?:job)?title|department|office|subject|topic|from|author|maintainer|website"
)
"""The columns of a list that tells visitors whom to write to, or who has written in public."""
_CONTACT_PAGE: Final = re.compile(
    r"(?i)(?<![a-z])(?:staff|team|faculty|board|committee|council(?:l?ors)?|trustees|officers|governors"
    r"|speakers|authors|dealers|contact us)(?![a-z])"
)
_MIN_INCIDENTAL_RECORDS: Final = 3
"""Fewer may be the accounts in a configuration, which has checks of its own."""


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
    for match in _PERSONAL_FIELD.finditer(response.text) if JSON_LIST.match(response.body) else ():
        password, field, address = match.groups("")
        mailbox, _, domain = address.lower().partition("@")
        is_outsider = not (is_under(response.url.host, domain) or _SHARED_MAILBOX.fullmatch(mailbox))
        is_second = is_outsider and outsiders.setdefault(field, address) != address
        if password or is_second or response.url.path.rstrip("/").endswith("/users"):
            return f"The response lists records with the field {password or field}."
    return None


def list_private_fields(response: WebResponse) -> list[str]:
    """Return the fields that make a JSON list a certain leak, such as the salaries of people."""
    return next(filter(None, map(_list_private_columns, read_json(response))), [])


def find_personal_table(response: WebResponse) -> str | None:
    """Return evidence if a page or a file that is not JSON lists people, and does not look published."""
    return next((each.evidence for each in _judge_lists(response)), None)


def is_certain_leak(response: WebResponse) -> bool:
    """Return whether a response's records cannot be public on purpose, unlike a list of addresses."""
    return bool(list_private_fields(response)) or any(each.is_certain for each in _judge_lists(response))


def _judge_lists(response: WebResponse) -> Iterator[_Listing]:
    lists = read_others(response) if response.status == 200 else ()
    return filter(None, (_judge(each, response) for each in lists))


def _judge(records: RecordList, response: WebResponse) -> _Listing | None:
    domains = _list_mail_domains(records)
    if domains and not records.has_controls and _SAMPLE_DOMAINS.issuperset(domains):
        return None
    if private := _list_private_columns(records):
        return _Listing(f"The response has a table of people with the column {private[0]}.", True)
    if records.is_incidental or len(domains) < 2 or any(map(_PLACE_COLUMN.fullmatch, records.columns)):
        return None
    if records.has_controls:
        return _Listing("The page lists people with their email addresses, and offers to change them.", True)
    others = [domain for domain in domains if not is_under(response.url.host, domain)]
    is_directory = (
        records.has_mail_links
        or any(map(_CONTACT_COLUMN.fullmatch, records.columns))
        or _CONTACT_PAGE.search(f"{response.page.title} {response.url.path}")
    )
    # The staff of one organization share a domain, which need not be the site's.
    if len(others) < 2 or (records.is_html and (is_directory or len(set(others)) < 2)):
        return None
    return _Listing("The response has a table of people with their email addresses.", False)


def _list_private_columns(records: RecordList) -> list[str]:
    """One detail is not enough without the people's own email addresses.

    Job offers have salaries too, and a club publishes its players' birth dates.
    """
    credentials, details = [], {}
    least = _MIN_INCIDENTAL_RECORDS if records.is_incidental else 1
    for name, cells in records.columns.items():
        # A form's translations have a field "password" too, but no digit in it.
        values = [cell for cell in cells if re.search("[1-9]", cell)]
        if _CREDENTIAL_COLUMN.fullmatch(name):
            secrets = [
                each
                for each in (values if records.is_incidental else cells)
                if not (_NO_CREDENTIAL.fullmatch(each) or (name.startswith("passw") and " " in each))
            ]
            credentials += [name] * (len(secrets) >= least)
        elif (match := _DETAIL_COLUMN.fullmatch(name)) and len(values) >= least:
            details[match[1] or name] = name
    has_names = any(map(_NAME_COLUMN.fullmatch, records.columns))
    has_addresses = bool(_list_mail_domains(records)) and (has_names or "title" not in records.columns)
    is_private = has_addresses or (has_names and (credentials or len(details) > 1))
    return sorted((*credentials, *details.values())) if is_private else []


def _list_mail_domains(records: RecordList) -> list[str]:
    """Return the domain of each address in the longest column that has one for most of its people."""
    found: list[str] = []
    for cells in records.columns.values():
        matches = filter(None, (_ADDRESS.fullmatch(cell.lower()) for cell in cells if "@" in cell))
        own = {each[0]: each[2] for each in matches if not _SHARED_MAILBOX.fullmatch(each[1])}
        if 2 * len(own) > len(cells) and len(own) > len(found):
            found = list(own.values())
    return found
