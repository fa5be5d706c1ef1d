"""Whether a response opens without a login, and which pages depart from what their owner intends."""

from dataclasses import replace

import pytest

from runlane.scanning.probes import webcheck, webprobe
from runlane.scanning.tools.intent import BYPASS_CHECK, LOGIN_CHECK, Intent
from tests.support.scanner.probe_servers import Reply, page, run_job, serve_http

PASSWORD = "<form method=post><input name=user><input type=password name=p></form>"
PROSE = "<p>Our handbook explains how we work.</p>" * 40
SHELL = "<title>App</title><noscript><p>{}</p></noscript><div id=root></div><script src=/app.js></script>"
DENIED = Reply(status=401, headers={"WWW-Authenticate": "Basic"})
TOKEN = {"Authorization": "Bearer Wq7rT2xk91"}


def redirect(location):
    return Reply(status=302, headers={"Location": location})


def data(text, status=200):
    return Reply(text.encode(), status=status, headers={"Content-Type": "application/json"})


async def run(probe, files, missing=Reply(status=404), known=(), intent=None, **options):  # noqa: B008
    requested = []

    def respond(request):
        requested.append(request.target)
        found = files.get(request.target, missing)
        return found(request) if callable(found) else found

    async with serve_http(respond) as server:
        origin = f"http://app.corp.test:{server.port}"
        target = {"host": "app.corp.test", "address": server.host, "port": server.port, "tls": False}
        target["known_findings"] = [each.replace(" /", f" {origin}/") for each in known]
        target |= {"intent": {"public_paths": [], "login_port": None} | intent} if intent else {}
        records, done = await run_job(probe.run_job, target, **options)
    return records, done, requested


async def find_open(files, public=(), *, intent=None, **options):
    """Return the paths that are reported, and the job's result."""
    only = [LOGIN_CHECK, BYPASS_CHECK]
    intent = {"public_paths": [list(public)]} if intent is None else intent
    records, done, _ = await run(webcheck, files, intent=intent, only=only, **options)
    return sorted("/" + each["url"].split("/", 3)[3] for each in records), done


@pytest.mark.parametrize(
    ("front", "access"),
    [
        (page(f"<title>Wiki</title>{PROSE}"), "open"),
        (page("<title>Jobs</title><table><tr><th>Name<td>a</table><script src=/a.js></script>"), "open"),
        (page(f"<title>How to log in to the VPN</title>{PROSE}"), "open"),
        (page("<title>Wiki</title><a href=/login>Log in</a><p>Welcome</p>"), "open"),
        (data('{"orders": [1, 2]}'), "open"),
        (replace(redirect("/users/sign_in"), body=PROSE.encode()), "open"),
        (page(f"<title>Wiki</title>{PROSE}<form><input type=email></form>"), "open"),
        (page("<title>Sign-in log</title><table><tr><th>User<td>ana</table>"), "open"),
        (DENIED, "login"),
        (page(f"<title>Portal</title>{PASSWORD}"), "login"),
        (page(f"<title>Sign in</title>{PASSWORD}{PROSE}"), "login"),
        (page("<title>Sign in</title><a href=/sso>Continue with your work account</a>"), "login"),
        (redirect("/users/sign_in"), "login"),
        (redirect("https://login.provider.test/start"), "login"),
        (redirect("https://provider.test/o/v2?client_id=1"), "login"),
        (data('{"error": "missing API key"}'), "login"),
        (data('{"detail": "Not authenticated"}', 403), "login"),
        (
            page("<title>Welcome back</title><form><input type=email><button>Send link</button></form>"),
            "unknown",
        ),
        (page(SHELL.format(PROSE)), "unknown"),
        (page(f"<title>Shop</title>{PASSWORD}{PROSE}"), "unknown"),
        (page("<title>Welcome to nginx!</title><p>It works.</p>"), "none"),
        (redirect("https://www.other.test/authors/"), "none"),
        (Reply(b"Forbidden", status=403, headers={"Content-Type": "text/plain"}), "none"),
        (Reply(status=404), "none"),
        (Reply(status=502), None),
    ],
)
async def test_front_page_is_judged_as_a_visitor_sees_it(front, access):
    files = {"/": front, "/users/sign_in": page(f"<title>Git</title>{PASSWORD}")}

    (record,), _, _ = await run(webprobe, files)
    found, done = await find_open(files)

    assert record["access"] == access
    assert found == (["/"] if access == "open" else [])
    assert ("Check it by hand" in (done.error or "")) == (access == "unknown")


@pytest.mark.parametrize(
    ("entry", "public", "private"),
    [
        ("/", ["/"], ["/a"]),
        ("/docs", ["/docs", "/docs/", "/docs/a/b"], ["/", "/docs-old", "/Docs"]),
        ("/docs/", ["/docs", "/docs/a"], ["/doc"]),
        ("/*", ["/", "/a/b"], []),
        ("/*.pdf", ["/a/b.pdf"], ["/a.pdf.bak"]),
        ("/über", ["/%C3%BCber/uns"], ["/uber"]),
        ("/a[1]", ["/a[1]"], ["/a1"]),
    ],
)
def test_public_path_covers_what_is_below_it(entry, public, private):
    intent = Intent(public_paths=[[entry]])

    assert [path for path in (*public, *private) if intent.needs_login(path)] == private


def test_path_must_be_public_in_every_declaration():
    intent = Intent(public_paths=[["/a", "/b"], ["/b"]])

    assert (intent.needs_login("/a"), intent.needs_login("/b")) == (True, False)
    assert not Intent().needs_login("/a")


SHOP = {
    "/": page(
        "<title>Shop</title><link rel=stylesheet href=/a.css><a href=/products/>P</a><a href=/login>L</a>"
    ),
    "/a.css": Reply(b"a{}", headers={"Content-Type": "text/css"}),
    "/products/": page("<title>Products</title><p>Tea</p>"),
    "/login": page(f"<title>Shop</title>{PASSWORD}<a href=/signup>New</a><a href=/forgot.html>?</a>"),
    "/forgot.html": page("<title>Shop</title><p>Enter your address</p><input type=email>"),
    "/signup": page(f"<title>Shop</title>{PASSWORD}"),
    "/grafana/": page("<title>Dashboards</title><p>Revenue</p>"),
}


async def test_linked_and_guessed_pages_outside_the_public_paths_are_reported():
    assert (await find_open(SHOP, ["/"]))[0] == ["/grafana/", "/products/"]
    assert (await find_open(SHOP, ["/", "/products"]))[0] == ["/grafana/"]
    assert (await find_open(SHOP | {"/grafana/": DENIED}, ["/", "/products"]))[0] == []


@pytest.mark.parametrize(
    ("public", "known", "expected"),
    [
        ([], [], ["/products/"]),
        (["/"], [], []),
        (["/products"], [], []),
        (["/"], ["/products/"], ["/"]),  # The server ends that finding as allowed.
    ],
)
async def test_front_page_that_redirects_is_public_if_either_path_is(public, known, expected):
    files = {"/": redirect("/products/"), "/products/": SHOP["/products/"]}

    found, _ = await find_open(files, public, known=[f"{LOGIN_CHECK} {each}" for each in known])

    assert found == expected


async def test_login_page_may_load_its_texts_but_no_records():
    script = '<script>fetch("/en.json");fetch("/margins.json")</script>'
    files = {
        "/": page(f"<title>Sign in</title>{PASSWORD}{script}"),
        "/en.json": data('{"languages": [{"id": "en"}]}'),
    }
    files["/margins.json"] = data('{"teas": [{"margin": 40}]}')

    assert (await find_open(files))[0] == ["/margins.json"]


async def test_login_page_may_not_load_a_csv_file():
    files = {"/": page(f'<title>Sign in</title>{PASSWORD}<script>fetch("/margins.csv")</script>')}
    files["/margins.csv"] = Reply(b"tea,margin\nAssam,40\n", headers={"Content-Type": "text/csv"})

    assert (await find_open(files))[0] == ["/margins.csv"]


async def test_three_pages_of_a_section_are_listed_and_nothing_that_every_visitor_needs():
    files = {f"/wiki/{name}.html": page(f"<title>{name}</title><p>Text</p>") for name in "abcd"}
    files["/plan.html"] = page("<title>Plan</title><p>Text</p>")
    files["/.well-known/security.txt"] = Reply(b"Contact: us", headers={"Content-Type": "text/plain"})
    files["/logo.html"] = Reply(b"<svg/>", headers={"Content-Type": "image/svg+xml"})
    files["/index.html"] = files["/"] = page(
        "".join(f"<a href={path}>More</a>" for path in [*files, "/index.html"])
    )

    found, _ = await find_open(files, ["/"])

    assert [path.split("/")[1] for path in found] == ["plan.html", "wiki", "wiki", "wiki"]


async def test_earlier_page_that_now_gets_the_answer_for_any_path_has_gone():
    found, done = await find_open(
        {"/": SHOP["/products/"]},
        missing=page("<p>Nothing here"),
        known=[f"{LOGIN_CHECK} /plan.html"],
        intent={},
    )

    assert (found, done.coverage["verified"], "inconclusive_checks" in done.coverage) == ([], [], False)


@pytest.mark.parametrize(("front", "count", "verified"), [(SHOP["/grafana/"], 1, 0), (DENIED, 0, 1)])
async def test_earlier_hint_is_judged_after_the_main_site_has_lost_its_login(front, count, verified):
    records, done, _ = await run(webcheck, {"/": front}, known=[f"{BYPASS_CHECK} /"], only=[BYPASS_CHECK])

    assert (len(records), len(done.coverage["verified"])) == (count, verified)


@pytest.mark.parametrize("path", ["/asset-register/", "/auth/report"])
async def test_page_is_no_login_for_a_part_of_its_path(path):
    files = {"/": page(f"<title>Shop</title><a href={path}>More</a>"), path: SHOP["/products/"]}

    assert (await find_open(files, ["/"], intrusive=True))[0] == [path]


async def test_declaration_costs_no_request_and_its_absence_reports_nothing():
    without, _, before = await run(webcheck, SHOP)
    _, _, after = await run(webcheck, SHOP, intent={"public_paths": [["/"]]})

    assert not [each for each in without if each["check"] in (LOGIN_CHECK, BYPASS_CHECK)]
    assert len(after) == len(before)


async def test_header_that_only_identifies_the_scanner_is_on_every_request():
    files = {"/": lambda request: SHOP["/products/"] if "from" in request.headers else DENIED}

    (record,), _, _ = await run(webprobe, files, headers={"From": "security@corp.test"})
    found, _ = await find_open(files, headers={"From": "security@corp.test"})

    assert (record["access"], found) == ("open", ["/"])


async def test_pages_that_only_the_scans_credentials_open_are_not_reported():
    def protect(reply):
        return lambda request: reply if "authorization" in request.headers else redirect("/login")

    home = page("<title>Home</title><a href=/about>A</a><a href=/products/>P</a>")
    files = SHOP | {"/": protect(home), "/products/": protect(SHOP["/products/"]), "/grafana/": DENIED}
    files["/about"] = page("<title>About</title><p>Us</p>")
    files["/login"] = lambda request: redirect("/") if "authorization" in request.headers else SHOP["/login"]

    (record,), _, _ = await run(webprobe, files, headers=TOKEN)

    assert "access" not in record
    assert (await find_open(files, headers=TOKEN, intrusive=True))[0] == ["/about"]


@pytest.mark.parametrize(
    ("now", "verdict"),
    [
        (DENIED, "verified"),
        (redirect("/login"), "verified"),
        (Reply(status=404), "passed"),
        (page(SHELL.format("")), "undecided"),
        (Reply(status=503), "undecided"),
        (SHOP["/grafana/"], "found"),
    ],
)
@pytest.mark.parametrize("intent", [{}, {"public_paths": [["/", "/products"]]}])
async def test_earlier_finding_is_judged_by_its_page_whatever_is_declared_now(now, verdict, intent):
    found, done = await find_open(
        SHOP | {"/grafana/": now}, known=[f"{LOGIN_CHECK} /grafana/"], intent=intent
    )

    coverage = done.coverage
    is_undecided = LOGIN_CHECK in coverage.get("inconclusive_checks", ())
    passed = "verified" if coverage["verified"] else "passed"
    assert ("found" if found else "undecided" if is_undecided else passed) == verdict


@pytest.mark.parametrize(("missing", "is_decided"), [(DENIED, True), (Reply(status=404), False)])
async def test_page_that_may_be_an_action_is_decided_only_by_a_login_on_every_path(missing, is_decided):
    known = [f"{LOGIN_CHECK} /jobs/1/rerun"]

    _, done, requested = await run(webcheck, {"/": DENIED}, missing, known, only=[LOGIN_CHECK])

    assert "/jobs/1/rerun" not in requested
    assert ("inconclusive_checks" not in done.coverage) == is_decided


@pytest.mark.parametrize(
    ("front", "is_reported"),
    [
        (SHOP["/grafana/"], True),
        (page(SHELL.format("")), True),
        (DENIED, False),
        (data('{"status": "ok"}'), False),
        (page("<title>Welcome to nginx!</title>"), False),
    ],
)
async def test_page_beside_a_protected_main_site_is_a_hint(front, is_reported):
    records, _, _ = await run(webcheck, {"/": front}, intent={"login_port": 443}, only=[BYPASS_CHECK])

    assert [each["verdict"] for each in records] == ["possible"] * is_reported
