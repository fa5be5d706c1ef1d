"""Which operations of an OpenAPI document count as writes, which may be tried, and in what order."""

import json

import pytest

from runlane.scanning.probes import mcp_tools, openapi
from runlane.scanning.probes.responses import WebResponse
from runlane.scanning.tools.urls import parse_url

LOGIN = {"security": [{"bearer": []}]}
QUERY = {"in": "query", "name": "q"}


def respond(body, path="/openapi.json", status=200, content_type="application/json", **headers):
    url, headers = parse_url(f"http://a.test{path}"), {"content-type": content_type, **headers}
    return WebResponse(url, status, headers, (), body.encode(), False, 0, None)


def read(paths, at="/openapi.json", **fields):
    return openapi.read_document(respond(json.dumps({"openapi": "3.1.0", "paths": paths, **fields}), at))


def list_reads(paths, **fields):
    return [each.path for each in read(paths, **fields).select_reads()]


@pytest.mark.parametrize(
    ("method", "path", "operation", "is_write"),
    [
        *((method, "/orders", {}, True) for method in ("post", "put", "patch", "delete")),
        ("put", "/orders/search", {}, True),
        ("post", "/search/indexes", {}, True),
        ("post", "/orders/search", {}, False),
        ("post", "/orders/search/{index}", {}, False),
        ("post", "/orders", {"operationId": "findOrders"}, False),
        ("post", "/orders", {"summary": "Lists the orders"}, False),
        ("post", "/orders", {"description": "Searches the orders"}, False),
        ("post", "/orders", {"description": "Adds to the list"}, True),
    ],
)
def test_only_a_post_can_be_a_query(method, path, operation, is_write):
    assert len(read({path: {"get": {}, method: operation}}).writes) == is_write


@pytest.mark.parametrize(
    ("item", "is_tried"),
    [
        ({"get": {"parameters": [QUERY, QUERY | {"required": False}]}}, True),
        ({"get": {"parameters": [{"$ref": "#/parameters/optional"}]}}, True),
        ({"get": {"parameters": [QUERY, QUERY | {"required": True}]}}, False),
        ({"get": {"parameters": [QUERY | {"required": "true"}]}}, False),  # As YAML is read.
        ({"get": {}, "parameters": [QUERY | {"required": True}]}, False),
        ({"get": {"parameters": [{"$ref": "other.json#/q"}]}}, False),
        ({"get": {"parameters": [QUERY] * 100}}, True),
        ({"get": {"parameters": [QUERY] * 101}}, False),
        ({"get": {"requestBody": {}}}, False),
        ({"get": {"description": "Flushes the queue"}}, False),
        ({"get": {"summary": "Lists orders", "description": "Sends each by mail"}}, False),
        ({"get": {"description": "Orders that we send"}}, True),
    ],
)
def test_read_is_tried_only_if_it_needs_no_input_and_is_no_action(item, is_tried):
    reads = list_reads({"/orders": item | {"put": {}}}, parameters={"optional": QUERY})

    assert reads == ["/orders"] * is_tried


@pytest.mark.parametrize(
    ("root", "get", "put", "is_tried"),
    [
        (LOGIN, {}, {}, True),
        (LOGIN, {"security": []}, {}, False),
        (LOGIN, {"security": []}, {"security": []}, True),
        ({}, {"security": [{"bearer": []}, {}]}, LOGIN, False),
        ({}, {}, {"security": [{"bearer": []}, {}]}, True),
    ],
)
def test_read_that_is_public_by_design_says_nothing_about_protected_writes(root, get, put, is_tried):
    assert list_reads({"/orders": {"get": get, "put": put}}, **root) == ["/orders"] * is_tried


@pytest.mark.parametrize(
    "expected",
    [
        ["/orders", "/maps"],
        ["/maps", "/world/maps"],
        ["/private", "/orders"],
        ["/orders", "/maps", "/orders/late"],
        ["/api/v1/orders", "/api/v1/maps", "/api/v1/orders/late"],
        ["/shop/users", "/shop/old/keys", "/orders", "/shop/very/old/roles"],
    ],
    ids=["written", "short", "declared login", "in turns", "in turns below a prefix", "two private"],
)
def test_reads_that_are_likeliest_to_ask_for_a_login_come_first(expected):
    paths = {path: {"get": LOGIN if path == "/private" else {}} for path in reversed(expected)}

    assert (
        list_reads(paths | {"/orders/{id}": {"get": {}, "put": {}}, "/api/config": {"get": {}}}) == expected
    )


def test_server_on_the_documents_origin_comes_first_and_no_other_origin_is_requested():
    servers = [{"url": "https://other.test/live"}, {"url": "/v{n}", "variables": {"n": {"default": 2}}}]
    paths = {path: {"get": {}} for path in ("/orders", "/orders?all=1", "/orders/%73end")}

    document = read(paths, "/docs/openapi.json", servers=servers)

    assert document.base_paths == ("/v2", "/docs", "/live", "", "/api")
    located = [document.locate("/v2", each) for each in document.operations]
    assert located == [parse_url("http://a.test/v2/orders"), None, None]
    assert document.locate("//other.test", document.operations[0]) is None


@pytest.mark.parametrize(
    ("body", "headers", "named"),
    [
        ("", {"link": '</spec/openapi.yml>; rel="service-desc"'}, ["/spec/openapi.yml"]),
        (r'{"docs": "http:\/\/a.test\/v1\/swagger.json?v=2"}', {}, ["/v1/swagger.json"]),
        ('"/v1/redoc" "/v2/api-docs/index.html"', {}, ["/v1/redoc", "/v2/api-docs/index.html"]),
        ('Redoc.init("/spec")', {}, ["/spec"]),
        ('Redoc.init("/spec")' + " " * 65_536, {}, []),
        ('Redoc.init("/spec")' + " " * 65_536, {"content_type": "text/html"}, ["/spec"]),
        ('{url: "/spec"}', {}, []),
        ('SwaggerUI({oauth2RedirectUrl: "/oauth2-redirect.html"})', {}, []),
        ('"http://other.test/openapi.json" "/generate/openapi.json"', {}, []),
    ],
    ids=lambda each: str(each)[:30],
)
def test_page_names_only_harmless_documents_of_its_own_origin(body, headers, named):
    found = openapi.list_named_documents(respond(body, "/", **headers))

    assert list(map(str, found)) == [f"http://a.test{path}" for path in named]


def test_document_beyond_the_limits_is_refused(monkeypatch):
    monkeypatch.setattr(openapi, "MAX_PATHS", 1)
    monkeypatch.setattr(openapi, "MAX_YAML_BYTES", 20)

    assert read({"/a": {"get": {}}}).operations
    with pytest.raises(ValueError, match="more than 1 paths"):
        read({"/a": {}, "/b": {}})
    with pytest.raises(ValueError, match="more than 20 bytes"):
        openapi.read_document(respond("openapi: 3.0.0\npaths: {/a: {get: {}}}"))


STREAM = "text/event-stream"


@pytest.mark.parametrize(
    ("path", "status", "content_type", "body", "missing_status", "is_endpoint"),
    [
        ("/rpc", 400, "application/json", '{"jsonrpc": "2.0"}', 400, True),
        ("/rpc", 400, "text/plain", "No Mcp-Session-Id", 400, True),
        ("/mcp", 404, "application/json", '{"jsonrpc": "2.0"}', 404, False),
        ("/mcp", 200, "text/html", '<pre>{"jsonrpc": "2.0"}</pre>', 404, False),
        ("/mcp", 406, "text/plain", f"Accept {STREAM}", 406, True),
        ("/mcp", 400, "text/plain", "Missing session ID", 400, True),
        ("/mcp", 405, "text/plain", "Missing session ID", 405, True),
        ("/cart", 400, "text/plain", "Missing session ID", 404, False),
        *(("/MCP", each, "text/plain", "", 404, each != 500) for each in (400, 405, 406, 500)),
        ("/mcp", 405, "text/plain", "", None, False),
        ("/mcp", 200, STREAM, "", 404, True),
        ("/sse/", 200, STREAM, "", 404, True),
        ("/events", 200, STREAM, "", 404, False),
        ("/sse", 200, STREAM, "", 200, False),
    ],
)
def test_only_what_answers_like_an_mcp_server_may_get_a_post(
    path, status, content_type, body, missing_status, is_endpoint
):
    missing = respond("", "/random", missing_status, content_type) if missing_status else None

    assert mcp_tools.may_be_endpoint(respond(body, path, status, content_type), missing) is is_endpoint


@pytest.mark.parametrize(
    ("hint", "cursor", "is_read_only"), [(True, None, True), (True, "2", False), ("false", None, False)]
)
def test_mcp_server_is_read_only_if_its_whole_list_says_so(hint, cursor, is_read_only):
    result = {"tools": [{"name": "list", "annotations": {"readOnlyHint": hint}}], "nextCursor": cursor}

    assert mcp_tools.Listing([], {"result": result}).is_read_only is is_read_only
