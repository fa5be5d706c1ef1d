"""A simulated estate, which answers the real jobs of a run."""

from collections import Counter
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Any
from uuid import UUID, uuid4

from lanes.sinks.integrations import IntegrationsSink
from runlane.bridge.events import BusEvent, Envelope
from runlane.db.connection import Record
from runlane.inventory.merging.assets import list_known_names
from runlane.registry.jobs import admission
from runlane.scanning.tools import Category
from runlane.scanning.tools.outcomes import JobReason
from tests.support.api_harness import ApiHarness, Caller
from tests.support.registry.merge_harness import MergeHarness, types

STEPS = {
    "dnsprobe": [],
    "portprobe": ["dnsprobe"],
    "webprobe": ["portprobe"],
    "netcheck": ["portprobe"],
    "webcheck": ["webprobe"],
}
REDIS, ENV = "redis-no-auth", "exposed-env"
PORTS = {REDIS: (6379, "redis"), ENV: (80, "http")}


@dataclass
class Estate:
    """Simulated servers and DNS records. Runs get their real jobs, whose results are merged."""

    api: ApiHarness
    caller: Caller
    names: dict[str, list[str] | str] = field(default_factory=dict)
    """Each name's addresses, or its canonical name."""
    servers: dict[str, set[str]] = field(default_factory=dict)
    """Each address's weaknesses."""
    protocols: dict[tuple[str, int], str] = field(default_factory=dict)
    """The addresses and ports that differ from `PORTS`."""
    fixed: set[str | tuple[str, str]] = field(default_factory=set)
    """The hosts that lack their servers' weaknesses, everywhere or on one address."""
    etag: str = "1"
    evidence: dict[str, str] = field(default_factory=dict)
    has_distinct_sites: bool = False
    """Whether each address has an ETag of its own."""
    versions: dict[str, str] = field(default_factory=dict)
    """The `Server` header of an address."""
    closed: set[tuple[str, int]] = field(default_factory=set)
    """The addresses and ports that refuse connections."""
    web_ports: tuple[int, ...] = (80,)
    pages: dict[str, dict[str, object]] = field(default_factory=dict)
    """The fields in which a host's front page differs."""
    libraries: dict[str, str] | None = None
    """The versions in every site's scripts."""
    reasons: dict[str, JobReason] = field(default_factory=dict)
    """What keeps a host's checks from finishing."""
    partial: dict[str, dict[str, object]] = field(default_factory=dict)
    """The hosts whose checks leave out a part, and what that adds to their coverage."""
    events: Counter[str] = field(default_factory=Counter)
    envelopes: list[Envelope] = field(default_factory=list)
    checked: list[tuple[str, str, int]] = field(default_factory=list)
    """The tool, address and port of the latest run's checks."""

    async def post(self, path: str, **body: object) -> Any:
        response = await self.caller.http.post(f"/v1/{path}", json=body)
        assert response.is_success, response.text
        return response.json()

    async def findings(self, check: str | None = None, **query: str) -> Any:
        """List the findings, except duplicates."""
        params = {"status": "any", **query, **({"check": check} if check else {})}
        items = (await self.caller.http.get("/v1/findings", params=params)).json()["items"]
        return [each for each in items if each["addresses"]]

    async def cancel_runs(self) -> None:
        """End the retests that no simulated worker takes."""
        statement = "SELECT id FROM job_histories WHERE workspace_id = $1 AND closed_at IS NULL"
        for row in await self.api.pool.fetch(statement, self.caller.workspace_id):
            await self.post(f"runs/{row['id']}/cancel")

    def resolve(self, host: str) -> list[str]:
        answer = self.names.get(host, [host] if host[0].isdigit() else [])
        return self.resolve(answer) if isinstance(answer, str) else answer

    async def scan(self, target: str, **options: object) -> UUID:
        await self.caller.http.post("/v1/targets", json={"value": target})
        definition = {
            "name": "t",
            "jobs": {tool: {"run": tool, "needs": needs} for tool, needs in STEPS.items()},
        }
        started = await self.post("runs", definition=definition, scope={"targets": [target]}, **options)
        return await self._play(UUID(started["run_id"]))

    async def retest(self, finding_id: str) -> Any:
        """Play a finding's retest, which may have started already, and return its outcome."""
        await self._play(UUID((await self.post(f"findings/{finding_id}/retest"))["run_id"]))
        return (await self.caller.http.get(f"/v1/findings/{finding_id}/retest")).json()["retest"]

    async def _play(self, run_id: UUID) -> UUID:
        harness, self.checked = (
            MergeHarness(self.api.pool, self.caller.workspace_id, run_id, uuid4(), uuid4()),
            [],
        )
        steps = "SELECT step_id FROM run_steps WHERE workspace_id = $1 AND run_id = $2"
        planned = {row[0] for row in await harness.rows(steps, run_id)}
        for step in (each for each in STEPS if each in planned):
            async with self.api.pool.acquire() as conn, conn.transaction():
                await admission.open_step(conn, run_id, step)
                while not (await admission.admit_chunk(conn, run_id, step)).is_done:
                    pass
            statement = (
                "SELECT * FROM jobs WHERE workspace_id = $1 AND run_id = $2 AND step_id = $3 ORDER BY id"
            )
            for job in await harness.rows(statement, run_id, step):
                async with self.api.pool.acquire() as conn:
                    known = await list_known_names(conn, job["workspace_id"], run_id, [job["target_id"]])
                records, coverage = self._answer(job, known.get(job["target_id"], []))
                category, ids = Category(job["category"]), ("target_id", "asset_id", "service_id", "tool_id")
                details = {
                    "job_id": job["id"],
                    "observed_at": datetime.now(UTC),
                    **{key: job[key] for key in ids},
                }
                result = harness.job(category, *records, coverage=coverage, **details)
                if category is Category.VULNERABILITIES and (reason := self.reasons.get(job["spec"]["host"])):
                    result = replace(result, complete=False, reason=reason)
                if category is Category.VULNERABILITIES and job["spec"]["host"] in self.partial:
                    added = self.partial[job["spec"]["host"]]
                    result = replace(result, coverage={**coverage, **added}, reason=JobReason.INCOMPLETE)
                merged = await harness.merge(category, result)
                self.events.update(types(merged))
                self.envelopes += merged.envelopes
                async with self.api.pool.acquire() as conn, conn.transaction():
                    sink, events = (
                        IntegrationsSink(),
                        [BusEvent(each, 1, result.observed_at) for each in merged.envelopes],
                    )
                    await sink.handle(conn, await sink.select_relevant(conn, events))
        await self.post(f"runs/{run_id}/cancel")
        return run_id

    def _answer(self, job: Record, known: list[str]) -> tuple[list[Any], dict[str, Any]]:
        tool, spec = job["tool_id"], job["spec"]
        host, address, port = spec["host"], spec["address"], spec.get("port")
        origin, is_web = f"http://{host}:{port}".removesuffix(":80"), port in self.web_ports
        if tool == "dnsprobe" and spec["kind"] != "domain":
            return [
                {"name": name, "records": {"A": self.resolve(name)}, "method": "known"} for name in known
            ], {}
        if tool == "dnsprobe":
            return [
                {"name": name, "records": {"CNAME": [answer]} if isinstance(answer, str) else {"A": answer}}
                for name, answer in self.names.items()
            ], {}
        if tool == "portprobe":
            addresses = [address] if address else self.resolve(host)
            return [
                {
                    "address": each,
                    "port": number,
                    "protocol": "tcp",
                    "service": self.protocols.get((each, number), service),
                    "tls": False,
                }
                for each in addresses
                if each in self.servers
                for number, service in (PORTS[REDIS], *((each, "http") for each in self.web_ports))
                if (each, number) not in self.closed
            ], {"addresses": addresses, "ports": "80,6379,8080"}
        if (address, port) in self.closed:
            return [], {}
        if tool == "webprobe" and self.servers.keys().isdisjoint(self.resolve(host)):
            return [], {}
        if tool == "webprobe":
            server = self.versions.get(min(self.resolve(host)))
            return [{"url": f"{origin}/", "status": 200, "server": server, **self.pages.get(host, {})}], {}
        self.checked.append((tool, address, port))
        if tool == "netcheck" and is_web:
            return [], {"host": host, "port": port}
        check, place = (ENV, {"url": f"{origin}/.env"}) if is_web else (REDIS, {"host": host, "port": port})
        found = {
            "check": check,
            "name": check,
            "severity": "high",
            "evidence": self.evidence.get(host, "Seen"),
            "etag": address if self.has_distinct_sites else self.etag,
            **place,
        }
        found["transcript"] = f"> Host: {host}\n< {uuid4()}"  # It must not tell sites apart.
        coverage = {"host": host, "port": port, "checks": [check]}
        if is_web and self.libraries is not None:
            coverage["libraries"] = self.libraries
        proof = {"witness": {"/": "HTTP 200 'Shop'"}} if is_web else {"verified": [check]}
        is_weak = check in self.servers.get(address, ()) and self.fixed.isdisjoint((host, (host, address)))
        return [found] if is_weak else [], coverage | proof
