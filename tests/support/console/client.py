"""A signed-in HTTP client that submits console forms as a browser without JavaScript does."""

import re
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Final
from uuid import UUID

import httpx2
from selectolax.lexbor import LexborHTMLParser, LexborNode

from runlane.workspaces import members, second_factors, sessions
from tests.support.api_harness import ApiHarness

ORIGIN: Final = "http://localhost"
MEMBER: Final = "ana@acme.test"
PASSWORD: Final = "violet kettle on a hill"


def new_password(password: str = PASSWORD) -> dict[str, str]:
    return {"secret_new": password, "secret_repeated": password}


def any_path(path: str) -> str:
    """Fill a route's parameters with values that name nothing."""
    return re.sub(r"\{.*?\}", lambda match: "0" * 32 if "uuid" in match[0] else "1", path)


def select(response: httpx2.Response, selector: str) -> list[LexborNode]:
    return LexborHTMLParser(response.text).css(selector)


def text_of(response: httpx2.Response, selector: str = "main") -> str:
    """Return the text of all matching elements, with whitespace collapsed."""
    return " ".join(word for node in select(response, selector) for word in node.text(separator=" ").split())


def links_of(response: httpx2.Response, selector: str = "a") -> list[str]:
    """Return the console-relative paths that matching links lead to."""
    urls = (node.attributes.get("href") or "" for node in select(response, selector))
    return [url.removeprefix("/console") for url in urls if url.startswith("/console/")]


def form_values(response: httpx2.Response) -> dict[str, list[str]]:
    """Return the values that the page's form would submit."""
    values: dict[str, list[str]] = {}
    for node in select(response, "#action [name]:not(button)"):
        if node.attributes.get("type") != "checkbox" or "checked" in node.attributes:
            source = (node.css("option[selected]") or node.css("option") or [node])[0]
            value = node.text() if node.tag == "textarea" else source.attributes.get("value")
            values.setdefault(str(node.attributes["name"]), []).append(value or "")
    return values


@dataclass(frozen=True, slots=True)
class ConsoleClient:
    """One browser. Paths are relative to the console, and redirects are followed."""

    http: httpx2.AsyncClient

    async def open(self, path: str) -> httpx2.Response:
        response = await self.http.get(path)
        assert response.status_code == 200, (path, text_of(response))
        return response

    async def submit(
        self,
        form: str | httpx2.Response,
        values: Mapping[str, object] | None = None,
        file: tuple[str, bytes] | None = None,
    ) -> httpx2.Response:
        """Fill in and submit the form at a path, or on a page that is already open."""
        page = await self.open(form) if isinstance(form, str) else form
        action = str(select(page, "#action")[0].attributes["action"]).removeprefix("/console")
        return await self.http.post(
            action, data={**form_values(page), **(values or {})}, files={"file": file} if file else None
        )


async def create_link(
    api: ApiHarness, workspace_id: UUID, group: str = "operators", subject: str = MEMBER, origin: str = ORIGIN
) -> str:
    """Put a member in a group and return a sign-in link."""
    async with api.pool.acquire() as conn, conn.transaction():
        member = await members.save_member(conn, workspace_id, subject, group)
        return await sessions.create_link(conn, member, origin, api.app.state.resources.pepper)


@asynccontextmanager
async def anonymous(api: ApiHarness, origin: str = ORIGIN) -> AsyncIterator[ConsoleClient]:
    async with httpx2.AsyncClient(
        transport=httpx2.ASGITransport(api.app), base_url=f"{origin}/console", follow_redirects=True
    ) as http:
        yield ConsoleClient(http)


@asynccontextmanager
async def signed_in(
    api: ApiHarness, workspace_id: UUID, group: str = "operators", subject: str = MEMBER
) -> AsyncIterator[ConsoleClient]:
    async with anonymous(api) as client:
        response = await client.submit(await create_link(api, workspace_id, group, subject))
        assert text_of(response, "h1") == "Overview", text_of(response)
        yield client


async def use_link(api: ApiHarness, link: str, password: str = PASSWORD, **values: str) -> httpx2.Response:
    """Open a sign-in link in a new browser, and set a password unless it is empty."""
    async with anonymous(api) as client:
        return await client.submit(f"/sign-in?{link.partition('?')[2]}", new_password(password) | values)


async def sign_in(api: ApiHarness, password: str = PASSWORD, name: str = MEMBER, **values: str) -> str:
    """Return the name, workspace and group of the signed-in member, or else the error."""
    async with anonymous(api) as client:
        response = await client.submit("/sign-in", {"name": name, "secret_password": password, **values})
    assert password not in response.text
    return text_of(response, ".account, [role=alert]")


def totp_code(key: str) -> str:
    return second_factors.build_totp(key).generate(int(time.time())).decode()


@dataclass(frozen=True, slots=True)
class Authenticator:
    """A member's second factor. `first_code` was used to add it."""

    api: ApiHarness
    key: str
    first_code: str
    recovery_codes: list[str]

    async def code(self) -> str:
        """Return a code that counts as unused, without waiting for the next one."""
        await self.api.pool.execute("UPDATE second_factors SET totp_step = 0")
        return totp_code(self.key)

    async def credentials(self) -> dict[str, str]:
        return {"secret_password": PASSWORD, "secret_code": await self.code()}


async def add_second_factor(api: ApiHarness, console: ConsoleClient, **values: str) -> Authenticator:
    """Add or replace the second factor of a member who has no password or `PASSWORD`."""
    form = await console.open("/account/totp/add")
    [key] = form_values(form)["secret_key"]
    code = totp_code(key)
    added = await console.submit(form, {"secret_password": PASSWORD, "secret_new_code": code, **values})
    assert text_of(added, "h1") == "Second factor added", text_of(added)
    return Authenticator(api, key, code, text_of(added, "pre").split())
