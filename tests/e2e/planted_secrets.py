"""Putting credentials into an installation, and collecting everything that it records or sends."""

import asyncio
from datetime import UTC, datetime
from typing import Final
from urllib.parse import urlsplit
from uuid import UUID

import httpx2
from redis.asyncio import Redis

from runlane.core import names
from runlane.local.lab.certificates import CertificateFactory
from runlane.local.lab.model import CertificateKind
from tests.e2e.installation import RUN_LIMIT_S, Installation, until
from tests.support.api_resources import dump_database
from tests.support.bus.receivers import Received, Receiver, Reply
from tests.support.paths import ROOT
from tests.support.scanner import probe_servers
from tests.support.scanner.probe_servers import Request, page, serve_http
from tests.support.work import careless_tasks

SETTINGS: Final = {
    "RUNLANE_WORK_APPS": careless_tasks.__name__,
    "RUNLANE_WORK_APP_DIR": str(ROOT),
    "RUNLANE_OUTBOUND_ALLOWED_NETWORKS": "127.0.0.1/32",
}

# These two look like ordinary words, so only knowing their values can keep them out.
SCAN_SECRET: Final = "marmalade-otter"
WEBHOOK_SECRET: Final = "porcelain-badger"
REASON_SECRET: Final = "Kp4wrongRoom8y"
NAME_SECRET: Final = "Vb6oddName3w"

EVENTS: Final = ("work_item.failed", "application.emitted", "workflow.run.completed")


def echo_headers(request: Received) -> Reply:
    """Accept a delivery and quote its credential in the response, as debugging endpoints do."""
    return Reply(200, f"seen {request.headers['x-tenant']}".encode())


async def plant_secrets(installation: Installation, endpoint: Receiver) -> dict[str, str]:
    """Use credentials in a scan, handlers, a reason and a webhook. Return them by description."""
    settings, pool = installation.platform.settings, installation.pool
    key = installation.platform.profile.api_key
    await pool.execute("UPDATE workspaces SET allowed_networks = allowed_networks || '127.0.0.1/32'::cidr")

    def echo(request: Request) -> probe_servers.Reply:
        return page(f"<title>hello {request.headers.get('x-tenant')}</title>")

    # The probes would wait for this server to answer their TLS handshakes if it spoke only HTTP.
    tls = CertificateFactory(datetime.now(UTC)).server_context(CertificateKind.SELF_SIGNED, ("site.test",))
    async with (
        httpx2.AsyncClient(
            base_url=f"{settings.api_url}/v1",
            headers={"Authorization": f"Bearer {key}"},
            timeout=RUN_LIMIT_S,
            trust_env=False,
        ) as http,
        serve_http(echo, tls=tls) as site,
    ):

        async def send(method: str, path: str, **body: object) -> dict[str, str]:
            response = await http.request(method, path, json=body)
            assert response.is_success, response.text
            return dict(response.json())

        async def knows_tasks() -> bool:
            return "run_command" in (await http.get("/work-items/kinds")).text

        webhook = await send(
            "POST",
            "/integrations",
            kind="webhook",
            name="planted",
            types=EVENTS,
            config={"url": f"http://127.0.0.1:{endpoint.port}/in"},
            secrets={"header.X-Tenant": WEBHOOK_SECRET},
        )
        await send(
            "PUT", "/secrets/site", value=SCAN_SECRET, reason=f"was curl -u ana:{REASON_SECRET} before"
        )
        target = await send("POST", "/targets", value="127.0.0.1")
        ports = {"run": "portprobe", "config": {"ports": str(site.port)}}
        headers = {"X-Tenant": {"secret_ref": "site"}}
        config = {"headers": headers, "login_sites": [f"http://127.0.0.1:{site.port}"]}
        web = {"run": "webprobe", "needs": ["ports"], "config": config}
        definition = {"name": f"with --token {NAME_SECRET}", "jobs": {"ports": ports, "web": web}}
        run = await send("POST", "/runs", definition=definition, scope={"targets": [target["id"]]})
        run_id = UUID(run["run_id"])
        await until(knows_tasks, RUN_LIMIT_S)
        tasks = careless_tasks.run_command, careless_tasks.announce
        await send("POST", "/work-items", items=[{"kind": each.kind.name} for each in tasks])
        assert await installation.wait_closed(run_id) == "completed"
    await installation.wait_workflow_ended(run_id)

    async def is_delivered() -> bool:
        rows = await pool.fetch(
            """SELECT d.type FROM deliveries d
               JOIN delivery_attempts a ON a.delivery_id = d.id AND a.outcome = 'accepted'"""
        )
        return {row["type"] for row in rows} >= set(EVENTS)

    await until(is_delivered, RUN_LIMIT_S)
    return {
        "scan secret": SCAN_SECRET,
        "webhook header": WEBHOOK_SECRET,
        "webhook signing key": webhook["signing_key"].removeprefix("whsec_"),
        "password in a handler": careless_tasks.PASSWORD,
        "password in a reason": REASON_SECRET,
        "password in a name": NAME_SECRET,
        "API key": key.split("_", 2)[2],
        "key pepper": settings.key_pepper.get_secret_value(),
        "encryption key": settings.secret_key_texts[0],
        "S3 key": settings.s3_secret_key.get_secret_value(),
        "database password": str(urlsplit(settings.database_system_url).password),
    }


async def collect_records(installation: Installation, endpoint: Receiver) -> dict[str, str]:
    """Return the text of every table, log and workflow history, the event stream and the deliveries."""
    records = {
        f"table {name}": "\n".join(rows) for name, rows in (await dump_database(installation.pool)).items()
    }
    for path in (installation.platform.stack.folder / "logs").iterdir():
        records[f"log {path.stem}"] = await asyncio.to_thread(path.read_text, errors="replace")
    async for workflow in installation.temporal.list_workflows():
        handle = installation.temporal.get_workflow_handle(workflow.id, run_id=workflow.run_id)
        # The binary form contains payloads as they are, whereas JSON encodes them in base64.
        events = b"".join([event.SerializeToString() async for event in handle.fetch_history_events()])
        name = f"history {workflow.workflow_type}"
        records[name] = records.get(name, "") + events.decode(errors="replace")
    async with Redis.from_url(installation.platform.settings.redis_url, protocol=2) as redis:
        records["stream"] = str(await redis.xrange(names.EVENT_STREAM))
    records["deliveries"] = "\n".join(request.body.decode() for request in endpoint.received)
    return records
