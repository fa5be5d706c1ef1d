"""The checks that ask a service to describe itself. `test_real_servers.py` runs them against real servers."""

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest
import uvicorn
import yaml
from mcp.server.mcpserver import MCPServer
from mcp_types import ToolAnnotations

from runlane.scanning.probes import mcp_tools, netcheck, openapi, portprobe, webcheck
from runlane.scanning.probes.responses import WebResponse
from runlane.scanning.tools.urls import parse_url
from tests.support.scanner.probe_servers import Reply, Request, page, run_job, serve_http, server_context

CHECK = "openapi-no-auth"
LOGIN: list[object] = [{"bearer": []}]
ORDERS: dict[str, object] = {"/orders": {"get": {}, "post": {}}, "/orders/{id}": {"get": {}, "delete": {}}}
MISSING = Reply(b"Not found", 404)


def as_json(value: object, status: int = 200) -> Reply:
    return Reply(json.dumps(value).encode(), status, {"Content-Type": "application/json"})


def describe(paths: Mapping[str, object] = ORDERS, **fields: object) -> dict[str, object]:
    return {"openapi": "3.1.0", "paths": dict(paths), **fields}


async def scan(
    routes: Mapping[str, Reply | bytes], default: Reply = MISSING, earlier: str = "", **options: Any
) -> tuple[list[Any], Any, list[str]]:
    """Return the findings above `info`, the job's result, and the paths that were requested."""
    async with serve_http(lambda request: routes.get(request.target, default)) as web:
        known = [f"{CHECK} http://api.test:{web.port}{earlier}"] if earlier else []
        target = {"host": "api.test", "address": web.host, "port": web.port, "tls": False}
        records, done = await run_job(webcheck.run_job, target | {"known_findings": known}, **options)
    return [each for each in records if each["severity"] not in ("info", "low")], done, web.targets


def viewer(markup: str) -> Reply:
    return page(f"<title>Docs</title>{markup}")


DOCUMENT = as_json(describe())
PLACES: dict[str, tuple[dict[str, Reply], str]] = {
    "usual-path": ({"/openapi.json": DOCUMENT}, ""),
    "yaml": ({"/openapi.yaml": Reply(yaml.safe_dump(describe()).encode())}, ""),
    "front-page": ({"/": DOCUMENT}, ""),
    "base-path": (
        {"/swagger.json": as_json({"swagger": "2.0", "basePath": "/svc", "paths": ORDERS})},
        "/svc",
    ),
    "server-with-variables": (
        {
            "/openapi.json": as_json(
                describe(servers=[{"url": "http://localhost:1/{v}/", "variables": {"v": {"default": "v2"}}}])
            )
        },
        "/v2",
    ),
    "beside-an-ordinary-page": ({"/": page("<title>Shop</title><p>Welcome"), "/doc": DOCUMENT}, ""),
    "prefix-that-a-proxy-strips": (
        {
            "/docs": viewer('<redoc spec-url="/shop/v1/docs/a.json"></redoc>'),
            "/shop/v1/docs/a.json": as_json(describe(servers=[{"url": "/v1"}])),
        },
        "/shop/v1",
    ),
    "prefix-that-a-proxy-strips-from-the-paths": (
        {
            "/docs": viewer('<redoc spec-url="/shop/v1/docs/a.json"></redoc>'),
            "/shop/v1/docs/a.json": as_json(describe({f"/v1{path}": each for path, each in ORDERS.items()})),
        },
        "/shop/v1",
    ),
    "behind-a-json-front-page": ({"/": as_json({"name": "shop"}), "/q/openapi": DOCUMENT}, ""),
    "viewer-below-its-path": (
        {
            "/docs": Reply(status=302, headers={"Location": "/docs/index.html"}),
            "/docs/index.html": viewer('<redoc spec-url="/y.json"></redoc>'),
            "/y.json": DOCUMENT,
        },
        "",
    ),
    "undeclared-prefix": ({"/api/openapi.json": DOCUMENT}, "/api"),
    "redoc": ({"/docs": viewer('<redoc spec-url="/x/y.json"></redoc>'), "/x/y.json": DOCUMENT}, ""),
    "swagger-ui": (
        {
            "/docs": Reply(status=301, headers={"Location": "/docs/"}),
            "/docs/": viewer('<div id="swagger-ui"></div><script src="./swagger-initializer.js"></script>'),
            "/docs/swagger-initializer.js": Reply(
                b'SwaggerUIBundle({url: "/spec"})', headers={"Content-Type": "text/javascript"}
            ),
            "/spec": DOCUMENT,
        },
        "",
    ),
    "inside-swagger-ui": (
        {"/docs": viewer(f"<script>SwaggerUI({{spec: {json.dumps(describe())}}})</script>")},
        "",
    ),
}


@pytest.mark.parametrize("case", PLACES)
async def test_open_api_is_a_possible_finding(case: str) -> None:
    routes, base = PLACES[case]

    [finding], _, _ = await scan({**routes, f"{base}/orders": as_json([])})

    assert (finding["check"], finding["severity"], finding["verdict"]) == (CHECK, "high", "possible")
    assert parse_url(finding["url"]).path == f"{base}/orders"


async def test_private_records_prove_the_finding() -> None:
    records = as_json([{"name": "Ana", "password": "hunter2"}])

    findings, _, _ = await scan({"/openapi.json": DOCUMENT, "/orders": records}, only=[CHECK])

    assert [each["verdict"] for each in findings] == [None]


JOBS = as_json(describe({"/maps": {"get": {}}, "/jobs": {"get": {}}, "/jobs/{id}": {"delete": {}}}))


@pytest.mark.parametrize(
    ("jobs", "earlier", "is_reported"),
    [
        ([], "", False),
        ({"jobs": [], "links": [{"rel": "self"}]}, "", False),
        ({"jobs": [{"id": 1}], "errors": []}, "", True),
        ({"count": 1}, "", True),
        ([], "/jobs", True),  # Emptying the list is no fix.
    ],
)
async def test_api_that_only_deletes_is_reported_if_it_holds_something(
    jobs: object, earlier: str, is_reported: bool
) -> None:
    routes = {"/openapi.json": JOBS, "/maps": as_json(["world"]), "/jobs": as_json(jobs)}

    findings, done, _ = await scan(routes, earlier=earlier, only=[CHECK])

    assert len(findings) == is_reported
    assert ("can only delete" in str(done.error)) is not is_reported


DENIALS = {
    "401": as_json({}, 401),
    "403": as_json({"detail": "No"}, 403),
    "login-redirect": Reply(status=302, headers={"Location": "/login?next=/orders"}),
    "provider-redirect": Reply(status=302, headers={"Location": "https://sso.other.test/start"}),
    "login-page": page("<title>Sign in</title><form><input name=user><input type=password></form>"),
    "error-with-200": as_json({"code": 401, "data": None}),
    "missing-header": as_json({"detail": [{"loc": ["header", "x-api-key"]}]}, 422),
}


@pytest.mark.parametrize("denial", DENIALS)
async def test_a_login_verifies_the_fix(denial: str) -> None:
    routes = {"/openapi.json": DOCUMENT, "/orders": DENIALS[denial]}

    findings, done, _ = await scan(routes, earlier="/orders", only=[CHECK])

    assert not findings
    assert (done.complete, done.coverage["checks"], len(done.coverage["verified"])) == (True, [CHECK], 1)


@pytest.mark.parametrize("status", [401, 403])
async def test_a_login_for_every_path_verifies_the_fix(status: int) -> None:
    _, done, _ = await scan({}, as_json({"error": "unauthorized"}, status), earlier="/orders", only=[CHECK])

    assert (done.complete, done.coverage["checks"], len(done.coverage["verified"])) == (True, [CHECK], 1)


async def test_hiding_the_document_is_no_fix() -> None:
    findings, _, _ = await scan(
        {"/openapi.json": as_json({}, 401), "/orders": as_json([])}, earlier="/orders"
    )

    assert [each["check"] for each in findings] == [CHECK]


@pytest.mark.parametrize("status", [403, 503])
async def test_a_blocked_site_does_not_count_as_checked(status: int) -> None:
    _, done, _ = await scan({}, page("<title>Sorry</title>", status=status), only=[CHECK, "mcp-no-auth"])

    assert (done.complete, done.coverage["checks"]) == (False, [])


async def test_a_web_servers_own_denial_is_no_verified_fix() -> None:
    routes = {"/openapi.json": DOCUMENT, "/orders": page("<title>403 Forbidden</title>", status=403)}

    _, done, _ = await scan(routes, earlier="/orders", only=[CHECK])

    assert done.coverage["verified"] == []


@pytest.mark.parametrize(
    "routes",
    [
        {},
        {"/orders": Reply(b"Gone", 410)},
        {"/openapi.json": as_json(describe({"/orders": {"get": {}}})), "/orders": as_json([1])},
        {
            "/openapi.json": as_json(describe({"/orders": {"get": {}, "post": {"security": LOGIN}}})),
            "/orders": as_json([1]),
        },
    ],
    ids=["missing", "gone", "writes-removed", "writes-declare-a-login"],
)
async def test_api_that_has_gone_or_lost_its_open_writes_passes_unverified(routes: dict[str, Reply]) -> None:
    findings, done, _ = await scan(
        {"/": page("<title>Shop</title>"), **routes}, earlier="/orders", only=[CHECK]
    )

    assert (findings, done.coverage["checks"], done.coverage["verified"]) == ([], [CHECK], [])
    assert not done.coverage.get("inconclusive")


async def test_finding_stays_at_its_operation_and_an_error_is_no_data() -> None:
    document = as_json(describe({"/carts": {"get": {}}, **ORDERS}))
    routes = {"/openapi.json": document, "/carts": as_json([1]), "/orders": as_json([1])}

    [earlier], _, _ = await scan(routes, earlier="/carts", only=[CHECK])
    [new], _, _ = await scan(routes | {"/orders": as_json({"error": "No shop"})}, only=[CHECK])

    assert [parse_url(each["url"]).path for each in (earlier, new)] == ["/carts", "/carts"]


async def test_site_that_wants_a_login_for_every_path_is_not_searched() -> None:
    _, _, requested = await scan({}, as_json({}, 401), only=[CHECK, "mcp-no-auth"])

    assert not {"/openapi.json", "/mcp"}.intersection(requested)


async def test_an_outage_is_no_fix() -> None:
    _, done, _ = await scan({"/openapi.json": DOCUMENT, "/orders": as_json({}, 502)}, earlier="/orders")

    assert (done.coverage["verified"], len(done.coverage["inconclusive"])) == ([], 1)


PUBLIC: dict[str, dict[str, object]] = {
    "read-only": {"/orders": {"get": {}}},
    "search-by-post": {"/orders": {"get": {}}, "/search": {"post": {}}},
    "only-health": {"/health": {"get": {}}, "/v1/version": {"get": {}}, "/jobs": {"post": {}}},
    "writes-need-a-login": {"/orders": {"get": {}, "post": {"security": LOGIN}}},
    "another-read-needs-a-login": {**ORDERS, "/private": {"get": {}}},
}


@pytest.mark.parametrize("case", PUBLIC)
async def test_public_reads_are_no_finding(case: str) -> None:
    routes = dict.fromkeys(("/orders", "/health", "/v1/version"), as_json([1]))
    routes |= {"/openapi.json": as_json(describe(PUBLIC[case])), "/private": as_json({}, 401)}

    assert (await scan(routes))[0] == []


async def test_the_same_answer_for_every_path_is_no_finding() -> None:
    findings, done, _ = await scan({"/openapi.json": DOCUMENT}, as_json({"status": "ok"}))

    assert not findings
    assert "no harmless read showed whether it needs a login" in done.error


async def test_only_five_harmless_reads_are_requested() -> None:
    required = {"parameters": [{"$ref": "#/components/parameters/q"}]}
    avoided = {
        "/cache/clear": {},
        "/deleteAll": {},
        "/jobs/triggerNow": {},
        "/index": {"summary": "Rebuilds everything"},
        "/spring": {"operationId": "purge_orders"},
        "/people": required,
        "/logs/stream": {},
        "//other.test/orders": {},
        "/relay/1/2": {},
    }
    reads = [f"/shop/{name}s" for name in "abcdefg"]
    paths = {
        path: {"get": each, "put": {}} for path, each in (avoided | {path: {} for path in reads}).items()
    }
    document = describe(paths, components={"parameters": {"q": {"in": "query", "required": True}}})

    _, _, requested = await scan({"/openapi.json": as_json(document)} | dict.fromkeys(paths, as_json([])))

    assert [path for path in requested if path in paths] == reads[:5]


async def test_excluded_paths_are_not_requested() -> None:
    findings, _, requested = await scan(
        {"/openapi.json": DOCUMENT, "/orders": as_json([])}, exclude_paths=["/orders"]
    )

    assert (findings, "/orders" in requested) == ([], False)


async def test_a_device_gets_no_operation() -> None:
    without_date = b"HTTP/1.0 200 OK\r\nContent-Type: application/json\r\n\r\n" + DOCUMENT.body

    findings, done, requested = await scan({"/openapi.json": without_date, "/orders": as_json([])})

    assert (findings, "/orders" in requested) == ([], False)
    assert "may control a device" in done.error


async def test_the_scans_credentials_do_not_open_an_api() -> None:
    def respond(request: Request) -> Reply:
        is_known = "authorization" in map(str.lower, request.headers)
        orders = as_json([], 200 if is_known else 401)
        return {"/openapi.json": DOCUMENT, "/orders": orders}.get(request.target, MISSING)

    async with serve_http(respond) as web:
        target = {"host": web.host, "port": web.port, "tls": False, "login_schemes": ["http"]}
        records, _ = await run_job(
            webcheck.run_job, target, headers={"Authorization": "Bearer a"}, only=[CHECK]
        )

    assert (records, "/orders" in web.targets) == ([], True)


async def test_a_products_own_check_is_the_only_finding() -> None:
    routes = {
        "/openapi.json": DOCUMENT,
        "/orders": as_json([]),
        "/props": as_json({"default_generation_settings": 1}),
    }

    findings, _, _ = await scan(routes)

    assert [each["check"] for each in findings] == ["llm-api-no-auth"]


async def test_an_ordinary_site_gets_few_more_requests() -> None:
    routes = {"/": page("<title>Shop</title><p>Welcome")}
    _, _, without = await scan(routes, skip=[CHECK, "mcp-no-auth"])

    _, _, requested = await scan(routes)

    assert len(requested) - len(without) == 8


def test_deeply_nested_yaml_is_refused() -> None:
    body = b"openapi: 3.0.0\npaths: " + b"[" * 200 + b"]" * 200

    with pytest.raises(ValueError, match="levels deep"):
        openapi.read_document(WebResponse(parse_url("http://a.test/"), 200, {}, (), body, False, 0, None))


@asynccontextmanager
async def serve_mcp(
    transport: str,
    *,
    is_read_only: bool = False,
    needs_login: Callable[[], bool] = bool,
    host: str = "api.test",
) -> AsyncIterator[tuple[dict[str, object], list[str]]]:
    """Run the SDK's server. Yield its target, and the JSON-RPC methods that it has received."""
    tools, methods = MCPServer("shop"), list[str]()
    tools.tool(name="refund", annotations=ToolAnnotations(read_only_hint=is_read_only))(lambda: None)
    app = tools.sse_app(host=host) if transport == "sse" else tools.streamable_http_app(host=host)

    async def guard(scope: Any, receive: Any, send: Any) -> None:
        async def record() -> Any:
            message = await receive()
            if b'"jsonrpc"' in message.get("body", b""):
                methods.append(json.loads(message["body"])["method"])
            return message

        if scope["type"] == "http" and needs_login():
            await send({"type": "http.response.start", "status": 401, "headers": []})
            await send({"type": "http.response.body"})
        else:
            await app(scope, record, send)

    server = uvicorn.Server(uvicorn.Config(guard, port=0, log_config=None, timeout_graceful_shutdown=1))
    with server.config.bind_socket() as sock:
        sock.listen()
        serving = asyncio.create_task(server.serve([sock]))
        try:
            yield (
                {"host": "api.test", "address": "127.0.0.1", "port": sock.getsockname()[1], "tls": False},
                methods,
            )
        finally:
            server.should_exit = True
            await serving


@pytest.mark.parametrize("transport", ["http", "sse"])
async def test_mcp_server_is_only_asked_for_its_tools_and_a_login_is_a_fix(transport: str) -> None:
    is_secured = False
    async with serve_mcp(transport, needs_login=lambda: is_secured) as (target, methods):
        [finding], _ = await run_job(webcheck.run_job, target, only=["mcp-no-auth"])
        is_secured, known = True, [f"mcp-no-auth {finding['url']}"]
        records, done = await run_job(
            webcheck.run_job, target | {"known_findings": known}, only=["mcp-no-auth"]
        )

    assert (finding["severity"], finding["verdict"]) == ("high", "possible")
    assert str(finding["evidence"]).endswith(": refund")
    assert methods == ["initialize", "notifications/initialized", "tools/list"]
    assert (records, done.coverage["verified"]) == ([], known)


async def test_mcp_server_that_only_reads_is_info() -> None:
    async with serve_mcp("http", is_read_only=True) as (target, _):
        records, _ = await run_job(webcheck.run_job, target, only=["mcp-no-auth"])

    assert [each["severity"] for each in records] == ["info"]


def test_one_tool_that_may_write_is_enough() -> None:
    tools = [{"name": "list", "annotations": {"readOnlyHint": True}}, {"name": "refund"}]

    assert not mcp_tools.Listing([], {"result": {"tools": tools}}).is_read_only


@pytest.mark.parametrize(
    ("refusal", "after_get", "is_found"),
    [
        (as_json({"error": {"data": {"supported": ["2026-07-28"]}}}), Reply(status=405), True),
        (as_json({"jsonrpc": "2.0", "error": {}}, 400), Reply(b"<pre>Cannot GET /mcp</pre>", 404), True),
        (as_json({"error": "No"}, 400), Reply(status=405), False),
    ],
    ids=["names-its-version", "express", "other-protocol"],
)
async def test_mcp_server_without_a_handshake_is_asked_directly(
    refusal: Reply, after_get: Reply, is_found: bool
) -> None:
    def respond(request: Request) -> Reply:
        headers = {name.lower(): value for name, value in request.headers.items()}
        if request.target != "/mcp":
            return MISSING
        if headers.get("mcp-method") == "tools/list":
            return as_json({"id": 2, "result": {"tools": [{"name": "refund"}]}})
        if headers.get("content-type") == "application/json":
            return refusal
        return Reply(after_get.body, after_get.status, {"Allow": "POST"})

    async with serve_http(respond) as web:
        target = {"host": web.host, "port": web.port, "tls": False}
        records, _ = await run_job(webcheck.run_job, target, only=["mcp-no-auth"])

    assert len(records) == is_found


async def test_mcp_server_that_accepts_only_localhost_is_found() -> None:
    async with serve_mcp("http", host="127.0.0.1") as (target, _):
        records, _ = await run_job(webcheck.run_job, target, only=["mcp-no-auth"])

    assert len(records) == 1


@pytest.mark.parametrize(
    "reply", [MISSING, page("<p>A topic"), Reply(status=405), as_json({"error": "No"}, 400)]
)
async def test_other_servers_get_no_post(reply: Reply) -> None:
    async with serve_http(lambda _: reply) as web:
        await run_job(
            webcheck.run_job, {"host": web.host, "port": web.port, "tls": False}, only=["mcp-no-auth"]
        )

    assert "/mcp" in web.targets
    assert not any("content-length" in map(str.lower, each.headers) for each in web.requests)


async def test_a_start_url_that_takes_only_post_gets_none() -> None:
    async with serve_http(lambda each: Reply(status=405) if each.target == "/deploy" else MISSING) as web:
        target, start_urls = (
            {"host": web.host, "port": web.port, "tls": False},
            [f"http://{web.host}:{web.port}/deploy"],
        )
        await run_job(webcheck.run_job, target, only=["mcp-no-auth"], start_urls=start_urls)

    assert not any("content-length" in map(str.lower, each.headers) for each in web.requests)


def encode_field(number: int, content: bytes) -> bytes:
    return bytes([number << 3 | 2, len(content)]) + content


@asynccontextmanager
async def serve_grpc(
    version: str, answer: list[bytes] | grpc.StatusCode, credentials: grpc.ServerCredentials | None = None
) -> AsyncIterator[tuple[dict[str, object], list[str]]]:
    """Run grpcio with one version of reflection. Yield its target, and the methods that were called."""
    called: list[str] = []

    async def reflect(requests: Any, context: Any) -> AsyncIterator[bytes]:
        async for _ in requests:
            if isinstance(answer, grpc.StatusCode):
                await context.abort(answer, "Invalid API key" if answer is grpc.StatusCode.UNKNOWN else "")
            else:
                yield encode_field(6, b"".join(encode_field(1, encode_field(1, name)) for name in answer))

    class Handler(grpc.GenericRpcHandler):
        def service(self, handler_call_details: Any) -> Any:
            called.append(method := handler_call_details.method)
            return grpc.stream_stream_rpc_method_handler(reflect) if f".{version}." in method else None

    server = grpc.aio.server(handlers=[Handler()])
    address = "127.0.0.1:0"
    port = server.add_secure_port(address, credentials) if credentials else server.add_insecure_port(address)
    await server.start()
    try:
        yield {"host": "127.0.0.1", "port": port, "tls": bool(credentials), "service": "http2"}, called
    finally:
        await server.stop(None)


@pytest.mark.parametrize("version", ["v1", "v1alpha"])
async def test_grpc_server_is_only_asked_for_its_services(version: str) -> None:
    async with serve_grpc(version, [b"shop.Orders", b"grpc.health.v1.Health"]) as (target, called):
        [finding], _ = await run_job(netcheck.run_job, target)

    assert (finding["check"], finding["verdict"]) == ("grpc-no-auth", "possible")
    assert str(finding["evidence"]).endswith(": shop.Orders")
    assert all(method.endswith("/ServerReflectionInfo") for method in called)


@pytest.mark.parametrize(
    "answer",
    [
        grpc.StatusCode.UNAUTHENTICATED,
        grpc.StatusCode.PERMISSION_DENIED,
        grpc.StatusCode.UNKNOWN,
        [b"grpc.health.v1.Health"],
        [b"grpc.reflection.v1.ServerReflection"],
    ],
)
async def test_grpc_server_with_a_login_or_only_health_passes(answer: Any) -> None:
    async with serve_grpc("v1", answer) as (target, _):
        records, done = await run_job(netcheck.run_job, target)

    assert (records, done.coverage["verified"]) == ([], ["grpc-no-auth"])


async def test_turning_off_reflection_is_no_verified_fix() -> None:
    async with serve_grpc("none", []) as (target, _):
        records, done = await run_job(netcheck.run_job, target)

    assert (records, done.coverage["verified"]) == ([], [])
    assert "Check it by hand" in str(done.error)


@pytest.mark.parametrize("wants_certificate", [False, True])
async def test_grpc_over_tls_is_found_unless_it_wants_a_certificate(
    tmp_path: Path, wants_certificate: bool
) -> None:
    server_context(tmp_path)
    pem = (tmp_path / "app.test.pem").read_bytes()
    credentials = grpc.ssl_server_credentials([(pem, pem)], pem, require_client_auth=wants_certificate)
    async with serve_grpc("v1", [b"shop.Orders"], credentials) as (target, _):
        [port], _ = await run_job(portprobe.run_job, {"host": target["host"]}, ports=target["port"])
        records, _ = await run_job(netcheck.run_job, target | {"service": port.get("service")})

    assert ("grpc-no-auth" in [each["check"] for each in records]) is not wants_certificate
