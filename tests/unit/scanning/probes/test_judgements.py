"""Each sign of a login or of private records decides by itself. `test_logins.py` scans whole sites."""

import json

import pytest

from runlane.scanning.probes.access import judge_access
from runlane.scanning.probes.personal_records import (
    find_personal_records,
    find_personal_table,
    is_certain_leak,
)
from runlane.scanning.probes.responses import WebResponse
from runlane.scanning.tools.urls import parse_url
from tests.unit.scanning.probes.test_content import PEOPLE, STAFF, csv, table

JSON = "application/json"
PASSWORD = "<input type=password>"
SCRIPT = "<script src=/app.js></script>"


def respond(body="", status=200, content_type="text/html", url="http://app.corp.test/list", **headers):
    headers = {"content-type": content_type, **headers}
    return WebResponse(parse_url(url), status, headers, (), body.encode(), False, 0, None)


ACCESS = {
    "provider's host": (respond(status=302, location="https://sso.corp.test/start"), "login"),
    "own host": (respond(status=302, url="http://id.corp.test/", location="/home"), "none"),
    "SAML": (respond(status=302, location="https://other.test/go?a=1&SAMLRequest=x"), "login"),
    "below a login path": (respond(status=302, location="/oauth2/start"), "login"),
    "password reset": (respond("<p>Your address?", url="http://app.corp.test/password-reset"), "login"),
    "new session": (respond("<p>Who?", url="http://app.corp.test/sign_in/new"), "login"),
    "German title": (respond("<title>Anmeldung</title><p>Wer?"), "login"),
    "title with a longer word": (respond("<title>Design inspiration</title><p>Ideas"), "open"),
    "form with an error status": (respond(PASSWORD, 403), "login"),
    "title with an error status": (respond("<title>Login</title><p>Not found", 404), "none"),
    "form beside an article": (respond(f"{PASSWORD}<article>News</article>"), "unknown"),
    **{
        f"form beside a long {tag}": (respond(f"{PASSWORD}<{tag}>{'text ' * 300}</{tag}>"), "login")
        for tag in ("script", "style", "template", "select")
    },
    "text after a script": (respond(f"{PASSWORD}{SCRIPT}<p>{'text ' * 300}"), "unknown"),
    "first step of a login": (respond("<input autocomplete=username>"), "unknown"),
    "script and two links": (respond(f"{SCRIPT}<a href=/a></a><a href=/b></a><a href=/b></a>"), "unknown"),
    "script and three links": (respond(f"{SCRIPT}<a href=/a></a><a href=/b></a><a href=/c></a>"), "open"),
    "script and a paragraph": (respond(f"{SCRIPT}<p>{'text ' * 50}"), "open"),
    "empty": (respond(" \n"), "none"),
    "IIS": (respond("<title>IIS Windows Server</title><p>Welcome"), "none"),
    "plain refusal": (respond("Please log in", content_type="text/plain"), "login"),
    "session state": (respond('{"logged_in": false}', content_type=JSON), "login"),
    "required key": (respond('{"error": "API key is required"}', 400, JSON), "login"),
    "long refusal": (respond('{"error": "Access denied"}'.ljust(2_000), 403, JSON), "login"),
    "long data": (respond('{"log": "Access denied"}'.ljust(2_000), content_type=JSON), "open"),
}


@pytest.mark.parametrize("case", ACCESS)
def test_access(case):
    response, access = ACCESS[case]

    assert judge_access(response) == access


def as_csv(headings, rows, *more, **options):
    return respond(csv(headings, rows, *more, **options), content_type="text/csv")


def as_json(rows, path="/list", **fields):
    records = [{"name": name, "email": address, **fields} for name, address in rows]
    return respond(json.dumps(records), content_type=JSON, url=f"http://app.corp.test{path}")


NAMES = [(name,) for name, _ in PEOPLE]
ADDRESSES = [(address,) for _, address in STAFF]
SALARIES = table("Name,Email,Salary", STAFF, "61,000")
EDIT = '<a href="/users/1/edit">Edit</a>'
RECORDS = {
    "name and password": (as_csv("user,passwd", NAMES, "hunter"), "certain"),
    "name and passport": (as_csv("surname,passport_no", NAMES, "X1234567"), "certain"),
    "name and SSN": (as_csv("employee,ssn", NAMES, "123 45 6789"), "certain"),
    "password without a person": (as_csv("service,password", NAMES, "hunter2"), None),
    **{
        f"password {value}": (as_csv("name,password", NAMES, value), None)
        for value in ("yes", "[REDACTED]", "Password", "Enter it here")
    },
    "one detail twice": (as_csv("name,salary,net_salary", NAMES, "5000", "4000"), None),
    "address and detail": (as_csv("email,birthday", ADDRESSES, "1.2.1990"), "certain"),
    "job offers": (as_csv("email,title,salary", ADDRESSES, "Cook", "41000"), None),
    "staff with titles": (as_csv("name,email,title,salary", STAFF, "Cook", "41000"), "certain"),
    "detail without a value": (as_csv("name,email,salary", STAFF, "0"), None),
    "pipes": (as_csv("name,email", PEOPLE, separator="|"), "possible"),
    "opening hours": (as_csv("name,email,opening_hours", PEOPLE, "9-17"), None),
    "file with roles": (as_csv("name,email,role", PEOPLE, "Buyer"), "possible"),
    "one outsider": (as_csv("name,email", [*STAFF, PEOPLE[0]]), None),
    "few addresses": (as_csv("name,note", [*PEOPLE[:2], ("Di", "a"), ("Ed", "b")]), None),
    "team by its path": (respond(table("Name,Email", PEOPLE), url="http://app.corp.test/team/"), None),
    "error page": (respond(SALARIES, 404), None),
    "script": (respond(csv("name,email", PEOPLE), content_type="text/javascript"), None),
    "article": (respond(f'<link rel="canonical" href=/list>{SALARIES}'), None),
    "generated page": (respond(f'<meta name="generator">{SALARIES}'), None),
    "article with controls": (respond(f"<article>{table('Name,Email,', STAFF, EDIT)}"), "certain"),
    "button": (respond(table("Name,Email,", STAFF, '<button aria-label="Remove"></button>')), "certain"),
    "input": (respond(table("Name,Email,", STAFF, "<input type=submit value=Delete>")), "certain"),
    "other link": (respond(table("Name,Email,", STAFF, '<a href="/credits">More</a>')), None),
    "second table": (respond(table("Tea,Price", [("a", "1"), ("b", "2")]) + SALARIES), "certain"),
    "own addresses": (as_json(STAFF), None),
    "own users": (as_json(STAFF, "/api/users/"), "possible"),
    "one outsider twice": (as_json([PEOPLE[0]] * 2), None),
    "one record with a detail": (as_json(STAFF[:1], dob="1990-01-02"), "certain"),
    "null detail": (as_json(STAFF, dob=None), None),
}


@pytest.mark.parametrize("case", RECORDS)
def test_records(case):
    response, verdict = RECORDS[case]

    evidence = find_personal_records(response) or find_personal_table(response)

    assert (bool(evidence), is_certain_leak(response)) == (verdict is not None, verdict == "certain")
