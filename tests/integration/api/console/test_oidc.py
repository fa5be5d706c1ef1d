"""Single sign-on against oidc-provider-mock. Forgeries replace parts of its responses."""

import base64
import hashlib
import json
import shutil
import subprocess
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any
from urllib.parse import parse_qs

import httpx2
import pytest
import pytest_asyncio
from joserfc import jws
from joserfc.jwk import ECKey, OctKey
from pydantic import SecretStr, ValidationError

from runlane.db.connection import Pool
from runlane.settings import Settings
from runlane.workspaces.passwords import hash_new_password
from tests.support.api_harness import ApiHarness, Caller, open_api
from tests.support.console.client import (
    MEMBER,
    ORIGIN,
    PASSWORD,
    ConsoleClient,
    add_second_factor,
    anonymous,
    create_link,
    new_password,
    select,
    signed_in,
    text_of,
)
from tests.support.paths import ROOT

pytestmark = [pytest.mark.integration, pytest.mark.slow]
KEY = ECKey.generate_key("P-256", {"kid": "second"})
SERVE = """
import sys, oidc_provider_mock, werkzeug.serving, threading
app = oidc_provider_mock.app(require_client_registration=True, require_nonce=True)
server = werkzeug.serving.make_server("127.0.0.1", 0, app, threaded=True)
threading.Thread(target=server.serve_forever, daemon=True).start()
print(server.port, flush=True)
sys.stdin.read()
"""
SHARED_KEY = OctKey.generate_key(256, {"kid": "shared"})


def encode(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def sign(claims: dict[str, Any], key: ECKey | OctKey = KEY, **changes: object) -> str:
    """Sign changed claims. None removes a claim."""
    payload = {name: value for name, value in (claims | changes).items() if value is not None}
    header = {"alg": "ES256" if isinstance(key, ECKey) else "HS256", "kid": key.kid}
    return jws.serialize_compact(header, json.dumps(payload), key)


@dataclass
class Provider:
    url: str = ""
    client: dict[str, str] = field(default_factory=dict)
    forge: Callable[[dict[str, Any]], str] | None = None
    metadata: dict[str, object] = field(default_factory=dict)
    challenge: str = ""

    def intercept(self, request: httpx2.Request, response: httpx2.Response) -> httpx2.Response:
        """Apply forgeries, and enforce PKCE (RFC 7636, section 4.6), which the provider ignores."""
        if request.url.params.get("code_challenge_method") == "S256":
            self.challenge = request.url.params["code_challenge"]
        if response.headers.get("content-type") != "application/json":
            return response
        body = response.json()
        if "id_token" in body:
            assert (
                encode(hashlib.sha256(parse_qs(request.content)[b"code_verifier"][0]).digest())
                == self.challenge
            )
            if self.forge:
                body["id_token"] = self.forge(
                    json.loads(jws.extract_compact(body["id_token"].encode()).payload)
                )
        if "keys" in body and self.forge:
            body["keys"] += [KEY.as_dict(private=False), SHARED_KEY.as_dict(private=True)]
        return httpx2.Response(response.status_code, json=body | self.metadata if "issuer" in body else body)

    async def authorize(self, browser: ConsoleClient, sub: str = "1", **claims: object) -> str:
        """Start a sign-in from a deep link, approve it at the provider and return the callback URL."""
        (link,) = select(await browser.open("/account"), "#action a")
        started = await browser.http.get(str(link.attributes["href"]), follow_redirects=False)
        async with httpx2.AsyncClient(trust_env=False, timeout=60) as http:
            await http.put(f"{self.url}/users/{sub}", json={"email": MEMBER, "email_verified": True} | claims)
            return (await http.post(started.headers["location"], data={"sub": sub})).headers["location"]

    async def sign_in(self, api: ApiHarness, sub: str = "1", **claims: object) -> httpx2.Response:
        async with anonymous(api) as browser:
            return await browser.http.get(await self.authorize(browser, sub, **claims))


@pytest.fixture(scope="module")
def provider() -> Iterator[Provider]:
    """The provider runs in its own environment, because it needs an older Authlib than ours."""
    uv = shutil.which("uv") or ROOT / ".tools/uv/bin/uv"
    packages = ["--from=oidc-provider-mock==0.3.4", "--with=authlib==1.6.5"]
    argv = [str(uv), "tool", "run", *packages, "python", "-c", SERVE]
    send = httpx2.AsyncHTTPTransport.handle_async_request
    provider = Provider()

    async def intercept(transport: httpx2.AsyncHTTPTransport, request: httpx2.Request) -> httpx2.Response:
        response = await send(transport, request)
        await response.aread()
        return provider.intercept(request, response)

    with (
        subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process,
        pytest.MonkeyPatch.context() as patch,
    ):
        assert process.stdout
        provider.url = f"http://127.0.0.1:{int(process.stdout.readline())}"
        with httpx2.Client(base_url=provider.url, trust_env=False, timeout=60) as http:
            registration = {"redirect_uris": [f"{ORIGIN}/console/sign-in/callback"]}
            provider.client = http.post("/oauth2/clients", json=registration).json()
        patch.setattr(httpx2.AsyncHTTPTransport, "handle_async_request", intercept)
        yield provider


@pytest_asyncio.fixture
async def api(settings: Settings, pool: Pool, provider: Provider) -> AsyncIterator[ApiHarness]:
    provider.forge, provider.metadata = None, {}
    oidc = {
        "public_url": ORIGIN,
        "oidc_issuer": provider.url,
        "oidc_client_id": provider.client["client_id"],
        "oidc_client_secret": SecretStr(provider.client["client_secret"]),
    }
    async with open_api(settings.model_copy(update=oidc), pool) as opened:
        yield opened


async def test_only_members_and_invitees_get_in(api: ApiHarness, caller: Caller, provider: Provider) -> None:
    invite = partial(caller.http.post, "/v1/members", json={"email": MEMBER, "group": "viewers"})
    assert (await provider.sign_in(api)).status_code == 403
    invitation = (await invite()).json()
    assert invitation["url"] == f"{ORIGIN}/console/sign-in"
    await api.pool.execute("UPDATE members SET invitation_expires_at = now()")
    assert (await provider.sign_in(api)).status_code == 403
    await invite()
    assert f"Member {MEMBER} Workspace ours" in text_of(await provider.sign_in(api, email=MEMBER.upper()))
    assert (await provider.sign_in(api, "same-address")).status_code == 403
    assert (await caller.http.delete(f"/v1/members/{invitation['id']}")).json()["status"] == "active"
    assert (await provider.sign_in(api)).status_code == 403
    await invite()
    assert text_of(await provider.sign_in(api, "same-address"), "h1") == "Account"


async def test_member_of_several_workspaces_chooses_one(
    api: ApiHarness, caller: Caller, provider: Provider
) -> None:
    async with api.caller("theirs") as theirs, anonymous(api) as browser:
        for owner in (caller, theirs):
            await create_link(api, owner.workspace_id)
        page = await browser.open(await provider.authorize(browser))
        choices = {node.text(): node.attributes["value"] for node in select(page, "option")}

        assert list(choices) == ["ours", "theirs"]
        assert "Workspace theirs" in text_of(await browser.submit(page, {"token": choices["theirs"]}))


async def test_callback_works_once_and_only_in_its_browser(
    api: ApiHarness, caller: Caller, provider: Provider
) -> None:
    await create_link(api, caller.workspace_id)
    async with anonymous(api) as browser, anonymous(api) as victim:
        await provider.authorize(victim)
        callback = await provider.authorize(browser)
        for _ in ("with another sign-in's cookie", "without a cookie"):
            assert "started in another browser" in text_of(await victim.http.get(callback))
        victim.http.cookies.update(browser.http.cookies)
        assert text_of(await browser.open(callback), "h1") == "Account"
        assert "invalid_grant" in text_of(await victim.http.get(callback))


async def test_forged_tokens_are_refused(api: ApiHarness, caller: Caller, provider: Provider) -> None:
    for name in (MEMBER, "admin", "kim@acme.test"):
        await create_link(api, caller.workspace_id, subject=name)
    provider.metadata = {"id_token_signing_alg_values_supported": ["ES256", "HS256", "none"]}
    changes: list[dict[str, Any]] = [
        *({name: value} for name in ("iss", "aud", "nonce", "exp") for value in ("other", None)),
        {"exp": 1_000_000_000},
        {"sub": ""},
        {"azp": "other"},
        {"email_verified": False},
        {"email_verified": "false"},
        {"email": "admin"},
        {"email": "\u212aim@acme.test"},
        {"sub": "not the user info's", "email_verified": None},
        {"key": ECKey.generate_key("P-256", {"kid": "second"})},
        {"key": SHARED_KEY},
    ]
    unsigned = encode(b'{"alg": "none", "kid": "shared"}')
    forgeries: list[Callable[[dict[str, Any]], str]] = [
        *(partial(sign, **change) for change in changes),
        lambda claims: f"{unsigned}.{sign(claims, at_hash=None).split('.')[1]}.",
        lambda _: "garbage",
    ]
    for provider.forge in forgeries:
        assert (await provider.sign_in(api)).status_code in (401, 422), provider.forge
    assert not await api.pool.fetch("SELECT FROM sessions")

    # Without a defect, the same signature is accepted. Missing claims come from the user info endpoint.
    for provider.forge in (sign, partial(sign, email=None, email_verified=None)):
        assert text_of(await provider.sign_in(api), "h1") == "Account"


@pytest.mark.parametrize(
    ("claims", "is_accepted"),
    [
        ({"xms_edov": True}, True),
        ({"xms_edov": "1"}, True),
        ({"xms_edov": False}, False),
        ({"xms_edov": "0"}, False),
        ({}, False),
        ({"xms_edov": True, "email": None}, False),
        ({"xms_edov": True, "email_verified": False}, False),
    ],
)
async def test_entra_id_signs_in_only_with_a_verified_domain(
    api: ApiHarness, caller: Caller, provider: Provider, claims: dict[str, Any], is_accepted: bool
) -> None:
    """As in Microsoft's references, only the ID token has `xms_edov`, and nothing has `email_verified`."""
    await create_link(api, caller.workspace_id)
    provider.forge = partial(sign, **{"email_verified": None} | claims)

    page = await provider.sign_in(api, email_verified=None)

    assert (text_of(page, "h1") == "Account") == is_accepted
    assert ("xms_edov" in text_of(page)) != is_accepted


async def test_provider_failures_are_explained(api: ApiHarness, provider: Provider) -> None:
    provider.metadata = {"token_endpoint": "http://127.0.0.1:1/"}
    assert "no usable response" in text_of(await provider.sign_in(api))
    async with anonymous(api) as browser:
        denied = (await provider.authorize(browser)).replace("code=", "error=access_denied&x=")
        assert "access_denied" in text_of(await browser.http.get(denied))
        provider.metadata = {"issuer": "https://other.test"}
        assert "does not match" in text_of(await browser.http.get("/sign-in/oidc"))


@pytest.mark.parametrize(
    ("issuer", "client"), [("http://localhost.test", "a"), ("https://id.test", ""), ("", "a")]
)
def test_unsafe_or_incomplete_settings_are_rejected(issuer: str, client: str) -> None:
    with pytest.raises(ValidationError, match="oidc"):
        Settings.model_validate({"oidc_issuer": issuer, "oidc_client_id": client})


async def test_password_cannot_bypass_the_provider(api: ApiHarness, caller: Caller) -> None:
    async with signed_in(api, caller.workspace_id) as member, anonymous(api) as visitor:
        assert (await member.submit("/account/password", new_password())).status_code == 409
        await api.pool.execute(
            "INSERT INTO passwords (workspace_id, member_id, hash) SELECT workspace_id, id, $1 FROM members",
            await hash_new_password(PASSWORD, PASSWORD, MEMBER, "ours"),
        )
        assert (
            await visitor.submit("/sign-in", {"name": MEMBER, "secret_password": PASSWORD})
        ).status_code == 401


async def test_invitation_from_before_single_sign_on_leads_to_the_provider(
    api: ApiHarness, caller: Caller, provider: Provider, settings: Settings, pool: Pool
) -> None:
    async with open_api(settings, pool) as earlier:
        transport = httpx2.ASGITransport(earlier.app)
        async with httpx2.AsyncClient(transport=transport, headers=caller.http.headers) as http:
            invited = await http.post(f"{ORIGIN}/v1/members", json={"email": MEMBER, "group": "admins"})

    async with anonymous(api) as visitor:
        refused = await visitor.submit("/sign-in", {"token": invited.json()["url"]})

    assert (refused.status_code, "replaced this link" in text_of(refused)) == (401, True)
    assert MEMBER in text_of(await provider.sign_in(api), ".account")


async def test_provider_does_not_replace_a_required_second_factor(
    api: ApiHarness, caller: Caller, provider: Provider
) -> None:
    await create_link(api, caller.workspace_id)
    await api.pool.execute("UPDATE workspaces SET requires_second_factor = true")
    async with anonymous(api) as first, anonymous(api) as second:
        assert "requires a second factor" in text_of(await first.open(await provider.authorize(first)))
        app = await add_second_factor(api, first)

        form = await second.http.get(await provider.authorize(second))
        for code in ("", "wrong"):
            assert (await second.submit(form, {"secret_code": code})).status_code == 401
        assert text_of(await second.submit(form, {"secret_code": await app.code()}), "h1") == "Account"


async def test_another_site_cannot_start_a_sign_in(api: ApiHarness) -> None:
    async with anonymous(api) as browser:
        for site, status in (("cross-site", 200), ("same-site", 200), ("same-origin", 303)):
            headers = {"Sec-Fetch-Site": site}
            response = await browser.http.get("/sign-in/oidc", headers=headers, follow_redirects=False)
            assert response.status_code == status
