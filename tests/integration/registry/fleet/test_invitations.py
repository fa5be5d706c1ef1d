"""Invitations for scan workers."""

import asyncio
from pathlib import Path
from uuid import UUID, uuid4

import pytest

from runlane.core.invitation_tokens import InvitationToken
from runlane.workspaces.api_keys import revoke_key
from tests.support.api_harness import ApiHarness, Caller, served
from tests.support.cli import Terminal
from tests.support.servers.tls import Authority

pytestmark = pytest.mark.integration


async def invite(caller: Caller, **body: object) -> dict[str, str]:
    return dict((await caller.http.post("/v1/worker-invitations", json=body)).raise_for_status().json())


async def join(caller: Caller, token: str) -> int:
    body = {"name": "w", "toolsets": ["probe"], "slots": {"probe": 1}, "version": "1"}
    response = await caller.http.post(
        "/v1/worker/join",
        json={**body, "incarnation": str(uuid4())},
        headers={"Authorization": f"Bearer {InvitationToken.decode(token).key}"},
    )
    return response.status_code


async def test_invitation_enrolls_one_of_several_racing_workers(api: ApiHarness, caller: Caller) -> None:
    network = await caller.http.post("/v1/networks", json={"name": "office", "cidrs": ["10.2.0.0/16"]})
    token = (await invite(caller, network="office"))["token"]

    assert sorted(await asyncio.gather(*(join(caller, token) for _ in range(4)))) == [200, 401, 401, 401]
    assert await api.pool.fetchval("SELECT array_agg(network_id::text) FROM workers") == [
        network.json()["id"]
    ]


@pytest.mark.parametrize(("hours", "status"), [(1, 401), (2, 200)])
async def test_invitation_expires(api: ApiHarness, caller: Caller, hours: int, status: int) -> None:
    token = (await invite(caller, hours=hours))["token"]
    await api.pool.execute("UPDATE api_keys SET expires_at = expires_at - interval '1 hour'")

    assert await join(caller, token) == status


@pytest.mark.parametrize(("is_used", "reason"), [(True, "already been used"), (False, "expired")])
async def test_refusal_says_whether_an_invitation_was_used(
    api: ApiHarness, caller: Caller, is_used: bool, reason: str
) -> None:
    token = (await invite(caller))["token"]
    if is_used:
        await join(caller, token)
    earlier = "created_at = created_at - interval '2 days', expires_at = expires_at - interval '2 days'"
    await api.pool.execute(f"UPDATE api_keys SET {earlier}")  # noqa: S608

    key = InvitationToken.decode(token).key
    for secret, expected in ((key, reason), (key[:-8] + "x" * 8, "invalid")):
        response = await caller.http.post("/v1/worker/join", headers={"Authorization": f"Bearer {secret}"})
        assert expected in response.json()["detail"]


async def test_invitations_and_their_workers_end_with_the_issuer(api: ApiHarness, caller: Caller) -> None:
    used, unused = await invite(caller), await invite(caller)
    await join(caller, used["token"])
    async with api.pool.acquire() as conn, conn.transaction():
        issuer = await conn.fetchval("SELECT issuers[1] FROM api_keys WHERE id = $1", UUID(used["key_id"]))
        await revoke_key(conn, issuer)

    assert await join(caller, unused["token"]) == 401
    assert await api.pool.fetchval("SELECT status FROM workers") == "revoked"


async def test_command_prints_one_line_and_warns_of_local_addresses(
    api: ApiHarness, caller: Caller, tmp_path: Path
) -> None:
    async with served(api.app) as url:
        result = await Terminal(url, caller.key, tmp_path, api.settings).run("worker", "invite")

    assert await join(caller, result.out.removeprefix("runlane worker scan --invitation ")) == 200
    assert "RUNLANE_PUBLIC_URL" in result.err


async def test_operators_token_holds_the_authority_but_no_private_key(
    api: ApiHarness, caller: Caller, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority = Authority(tmp_path)
    certificate = authority.ca_file.read_text()
    authority.ca_file.write_text(certificate + authority.issue().key_file.read_text())
    monkeypatch.setenv("RUNLANE_PUBLIC_CA_FILE", str(authority.ca_file))
    terminal = Terminal("https://runlane.test", "", tmp_path, api.settings)
    arguments = ("worker", "invite", "office", "--workspace", str(caller.workspace_id), "--json")

    token = InvitationToken.decode(str((await terminal.run(*arguments)).json["token"]))

    assert (token.url, token.name, token.ca) == (terminal.url, "office", certificate.strip())
    assert "Invitation for office" in str((await terminal.run("admin", "key", "list", "--json")).json)
    authority.ca_file.write_text(certificate * 50)
    assert "RUNLANE_PUBLIC_CA_FILE" in (await terminal.run(*arguments[:-1])).err
