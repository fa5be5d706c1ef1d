"""Source code and records about people are found in any response, and guessed pages are crawled."""

import json

import pytest
import yaml

from runlane.scanning.probes import webcheck
from tests.support.scanner.probe_servers import Reply, page, run_job, serve_http

PHP = "<?php\n$db = connect('shop', 'root', 'Wq7rT2xk91');\n$password = 'Wq7rT2xk91';\n"
PEOPLE = [("Ana Ito", "ana@one.example"), ("Bo Lund", "bo@two.example"), ("Cy Roy", "cy@three.example")]
STAFF = [(name, f"{address.partition('@')[0]}@corp.test") for name, address in PEOPLE]
DELETE = '<form method=post action="/admin/customer/delete/"><button></button></form>'
LOGIN = {"Authorization": "Bearer Wq7rT2xk91"}


def table(headings, rows, *more):
    head = "".join(f"<th>{each}</th>" for each in headings.split(","))
    body = "".join("<tr>" + "".join(f"<td>\n {cell} </td>" for cell in (*row, *more)) for row in rows)
    return f"<title>List</title><table><tr>{head}</tr>{body}</table>"


def csv(headings, rows, *more, separator=","):
    lines = [headings.split(","), *((*row, *more) for row in rows)]
    return "".join(separator.join(line) + "\r\n" for line in lines)


def plain(text, **headers):
    return Reply(text.encode(), headers={"Content-Type": "application/octet-stream", **headers})


def link_to(path, reply):
    return {"/": page(f"<title>Home</title><a href={path}>More</a>"), path: reply}


async def scan(files, known=(), **options):
    """Return the findings above `info` as `CHECK PATH [possible]`, the requested paths, and the result."""
    requested = []

    def respond(request):
        requested.append(request.target)
        found = files.get(request.target, Reply(status=404))
        return found(request) if callable(found) else found

    async with serve_http(respond) as server:
        origin = f"http://app.corp.test:{server.port}"
        target = {"host": "app.corp.test", "address": server.host, "port": server.port, "tls": False}
        target["known_findings"] = [each.replace(" /", f" {origin}/") for each in known]
        options["start_urls"] = [origin + path for path in options.get("start_urls", ())]
        records, done = await run_job(webcheck.run_job, target, **options)
    assert not any(secret in str(records) for secret in ("Wq7rT2xk91", "ana@", "Ana Ito"))
    found = [
        f"{each['check']} {each['url'].removeprefix(origin)} {each.get('verdict') or ''}".rstrip()
        for each in records
        if each["severity"] != "info"
    ]
    return sorted(found), requested, done


@pytest.mark.parametrize(
    ("path", "source"),
    [
        ("/shop/", PHP),
        ("/shop/cart", f"\ufeff\n{PHP}"),
        ("/shop/cart.jsp", '<%@ page language="java" %>'),
        ("/shop/cart.aspx", '<%@ Page Language="C#" %>'),
        ("/shop/cart.cfm", "<cfset total = 1>"),
        ("/shop/cart.py", "#!/usr/bin/env python3\nimport cgi\n"),
    ],
)
async def test_source_is_one_finding_at_any_path(path, source):
    found, requested, _ = await scan(link_to(path, plain(source)))

    assert found == [f"source-code-served {path}"]
    assert requested.count(path) == 1 or path.endswith("/")  # Other checks examine directories.


async def test_source_on_every_path_is_one_finding():
    class Everywhere(dict):
        def get(self, _path, _default):
            return plain(PHP)

    assert (await scan(Everywhere()))[0] == ["source-code-served /"]


async def test_backup_of_a_program_keeps_its_own_check():
    found, *_ = await scan(link_to("/shop/cart.php.bak", plain(PHP)))

    assert found == ["exposed-php-source /shop/cart.php.bak"]


@pytest.mark.parametrize(
    ("path", "reply"),
    [
        ("/learn", page("<title>PHP</title><pre><?php echo 1; ?></pre>")),
        ("/learn/hello.txt", plain("<?php echo 1;")),
        ("/ana/shop/raw/main/cart", plain("<?php echo 1;", **{"Content-Disposition": "inline"})),
        ("/get-tool.py", plain("#!/usr/bin/env python3\nimport sys\n")),
        ("/feed", plain('<?xml version="1.0"?><rss/>')),
    ],
)
async def test_published_code_is_no_finding(path, reply):
    found, requested, _ = await scan(link_to(path, reply))

    assert (found, path in requested) == ([], True)


@pytest.mark.parametrize(
    ("reply", "verdict"),
    [
        (page(table("Name,Email,", PEOPLE, DELETE)), ""),
        (page(table("Name,Email,", STAFF, '<a href="/users/1/edit">Edit</a>')), ""),
        (page(table("Name,Email,Salary", STAFF, "61,000")), ""),
        (
            page(table("Name,Born,Date of birth,IBAN", [("Ana", "x"), ("Bo", "y")], "1.2.1990", "DE02 1203")),
            "",
        ),
        (page(f"<table><tr><td>{table('Navn,E-post', PEOPLE)}</table>"), " possible"),
        (plain(csv("name,email", PEOPLE)), " possible"),
        (plain("\ufeff" + csv("Name,E-Mail,Company", PEOPLE, "Ito AG", separator=";")), " possible"),
        (page(csv("name,email,password_hash", STAFF, "5f4dcc3b", separator="\t")), ""),
    ],
)
async def test_table_of_people_is_found_in_any_format(reply, verdict):
    found, requested, _ = await scan(link_to("/list", reply))

    assert (found, requested.count("/list")) == ([f"records-table-no-auth /list{verdict}"], 1)


async def test_json_records_are_found_under_any_content_type():
    records = json.dumps([{"name": name, "email": address} for name, address in PEOPLE])

    assert (await scan(link_to("/list", plain(records))))[0] == ["api-data-no-auth /list possible"]


@pytest.mark.parametrize(
    "reply",
    [
        page(table("Name,Email,Phone", STAFF, "555 0100")),
        page(
            table("Name,Email", [(name, each.replace("corp.test", "group.example")) for name, each in STAFF])
        ),
        page(table("Name,Email,Role", PEOPLE, "Treasurer")),
        page(table("Name,Email", [(name, f"<a href=mailto:{each}>{each}</a>") for name, each in PEOPLE])),
        page(table("Name,From,Subject", PEOPLE, "Re: build fails")),
        page(table("Dealer,Email", [(name, f"info@{each.partition('@')[2]}") for name, each in PEOPLE])),
        page(
            "<pre>SELECT 1</pre>" + table("Name,Email,Salary,", PEOPLE, "5000", "<a href=# class=edit></a>")
        ),
        page(table("Name,Date of birth", [("Ana Ito", "1.2.1990"), ("Bo Lund", "3.4.1991")])),
        page(table("Title,Salary", [("Cook", "41,000"), ("Driver", "39,000")])),
        page(table("Name,Email,Password", STAFF, "********")),
        page(table("Product,Price,", [("Tea", "4"), ("Cup", "9")], '<a href="/cart/remove">x</a>')),
        plain(csv("name,email", STAFF)),
        plain("Write to ana@one.example, please.\nOr, if she is away, to bo@two.example\n"),
    ],
)
async def test_published_table_is_no_finding(reply):
    assert (await scan(link_to("/list", reply)))[0] == []


@pytest.mark.parametrize("is_open", [True, False])
@pytest.mark.parametrize("known", [[], ["records-table-no-auth /list"]])
async def test_table_is_judged_without_the_scans_credentials(is_open, known):
    def respond(request):
        may_read = is_open or "authorization" in request.headers
        return page(table("Name,Email,", PEOPLE, DELETE)) if may_read else Reply(status=401)

    found, _, done = await scan(link_to("/list", respond), known, headers=LOGIN, start_urls=["/list"])

    assert found == ["records-table-no-auth /list"] * is_open
    assert len(done.coverage["verified"]) == (0 if is_open else len(known))


@pytest.mark.parametrize("style", ["", "<link rel=stylesheet href=/site.css>"])
async def test_guessed_page_is_crawled_by_the_rules_for_links(style):
    links = "<a href=/admin/customer/>All</a><a href=/admin/reset>Reset</a><a href=/admin/1/mail>Mail</a>"
    files = {
        "/": page(f"<title>Home</title>{style}"),
        "/admin/": page(f"<title>Start</title>{style}{links}"),
        "/admin/customer/": page(table("Name,Email,", PEOPLE, DELETE)),
    }

    found, requested, _ = await scan(files)

    assert found == ["records-table-no-auth /admin/customer/"]
    assert not {"/admin/reset", "/admin/1/mail", "/admin/customer/delete/"}.intersection(requested)


async def test_links_of_a_guessed_control_panel_are_not_followed():
    panel = page("<title>Admin</title><table><tr><td><a href=/admin/pump>Pump</a></table>")

    found, requested, _ = await scan({"/": page("<title>Home</title>"), "/admin/": panel})

    assert (found, "/admin/pump" in requested) == (["admin-page-no-auth /admin/ possible"], False)


@pytest.mark.parametrize(
    ("call", "is_request"),
    [
        ("fetch('db').then(show)", True),
        ('await window.fetch("./db", {headers})', True),
        ("$.getJSON('db?all=1')", True),
        ("xhr.open('GET', 'db', true)", True),
        ("axios.get(`../shop/db`)", True),
        ("map.get('db')", False),
        ("cache.fetch('db')", False),
        ("prefetch('db')", False),
        ("fetch('db', {method: 'DELETE'})", False),
        ("fetch('db' + id)", False),
    ],
)
async def test_relative_url_in_a_script_is_resolved_against_its_page(call, is_request):
    records = json.dumps({"customers": [{"email": address} for _, address in PEOPLE]})
    files = link_to("/shop/", page("<title>Shop</title><script src=/js/a.js></script>")) | {
        "/js/a.js": Reply(call.encode(), headers={"Content-Type": "text/javascript"}),
        "/shop/db": Reply(records.encode(), headers={"Content-Type": "application/json"}),
    }

    found, requested, _ = await scan(files)

    assert found == ["api-data-no-auth /shop/db possible"] * is_request
    assert ("/shop/db" in requested, "/js/db" in requested) == (is_request, False)


def xml(template, people=PEOPLE, root="customers"):
    records = "".join(template.format(*each) for each in people)
    return plain(f"<?xml version='1.0'?><!-- <x> --><{root}>{records}</{root}>")


def embed(records):
    return page(
        f'<title>App</title><script type="application/json">{json.dumps({"props": records})}</script>'
    )


SAMPLES = [(name, f"user{number}@example.com") for number, (name, _) in enumerate(PEOPLE)]
USERS = [{"name": name, "email": address, "salary": 51_000} for name, address in PEOPLE]
AUTHORS = [{"name": name, "email": address} for name, address in PEOPLE]
TEXTS = [{"name": "Name", "password": each} for each in ("Passwort", "Wachtwoord", "Salasana")]
DEALERS = [{"name": name, "email": f"info@{address.partition('@')[2]}"} for name, address in PEOPLE]


@pytest.mark.parametrize(
    ("reply", "verdict"),
    [
        (xml("<c><name>{}</name><email>{}</email><dob>1990-01-02</dob></c>"), ""),
        (xml('<c name="{}" email="{}"/>'), " possible"),
        (plain(csv("name,salary,ni_number", [(name, "31000") for name, _ in PEOPLE], "AB123401C")), ""),
        (page(table("Name,Email,", SAMPLES, DELETE)), ""),
        (xml("<entry><name>{}</name><email>{}</email></entry>", root="feed"), None),
        (plain(csv("name,email,dob", SAMPLES, "1990-01-02")), None),
        (page(table("Name,Email", PEOPLE).replace("List", "Councillors")), None),
        (plain(json.dumps(DEALERS)), None),
        (plain(yaml.safe_dump({"staff": USERS})), ""),
        (Reply(csv("name,email,salary", PEOPLE, "51000", separator="\t").encode("utf-16")), ""),
        (embed(USERS), ""),
        (embed(AUTHORS), None),
        (embed(TEXTS), None),
        (plain(yaml.safe_dump(AUTHORS)), None),
        (xml('<shop name="{}" email="{}" lat="53.8"/>'), None),
    ],
)
async def test_people_are_told_from_samples_and_contacts_in_each_format(reply, verdict):
    found, _, _ = await scan(link_to("/list", reply), only=["records-table-no-auth", "api-data-no-auth"])

    assert found == ([] if verdict is None else [f"records-table-no-auth /list{verdict}"])


@pytest.mark.parametrize(
    ("markup", "is_requested"),
    [
        ('<div hx-get="/rows" hx-trigger="load"></div>', True),
        ("<turbo-frame id=a src='rows?page=1'></turbo-frame>", True),
        ('<script>button.onclick = () => { window.location.href = "/rows"; }</script>', True),
        ("<script>window\n  .fetch('rows')\n  .then(show)</script>", True),
        ('<script>api = "/api/v1"; fetch("/rows")</script>', True),
        ('<!-- Not yet: <a href="/rows">Q4</a> -->', True),
        ('<select onchange="location=this.value"><option value="/rows">Q4</select>', True),
        ('<select name=folder><option value="/rows">Q4</select>', False),
        ('<button hx-post="/rows">Add</button>', False),
        ('<script>location.href = "/rows" + id + "/archive"</script>', False),
    ],
)
async def test_urls_that_a_page_loads_or_opens_by_script_are_crawled(markup, is_requested):
    _, requested, _ = await scan({"/": page(f"<title>Home</title>{markup}")}, only=["records-table-no-auth"])

    assert ("/rows" in requested) == is_requested


@pytest.mark.parametrize(
    "body",
    [
        "\n".join(map(json.dumps, USERS)),
        json.dumps({"errors": [], "help": "password " + "x" * 60_000, "data": USERS}),
    ],
    ids=["lines", "later list"],
)
async def test_people_are_found_anywhere_in_json(body):
    found, _, _ = await scan(
        link_to("/list", plain(body)), only=["records-table-no-auth", "api-data-no-auth"]
    )

    assert found == ["api-data-no-auth /list"]


async def test_other_form_of_a_page_is_crawled():
    home = Reply(b"<title>Home</title>", headers={"Link": '</a.css>; rel=preload, </rows>; rel="alternate"'})

    _, requested, _ = await scan({"/": home}, only=["records-table-no-auth"])

    assert ("/rows" in requested, "/a.css" in requested) == (True, False)
