"""Registration of the console's pages and actions, and the context that their handlers receive."""

import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import cached_property
from typing import Final

from fastapi import BackgroundTasks, Request, Response
from pydantic import BaseModel
from starlette.routing import compile_path

from api.console.components import View
from api.console.forms import Form, Values, parse
from api.console.project_routes import PERSONAL_ROUTES, PROJECT_ROUTES
from api.dependencies import Access, PlatformAccess, get_resources
from api.resources import Resources
from runlane.core.errors import Forbidden
from runlane.registry.inspection.workspace_use import WorkspaceUse, load_use
from runlane.workspaces.api_keys import Permission, Principal
from runlane.workspaces.sessions import Session

type Deferred = Callable[[], Awaitable[Response]]
"""A response to build after the request's database connection has been released."""


NAVIGATION: Final = {
    "Overview": ("/", "/overview/workflows", "/overview/scans", "/progress"),
    "Workflows": ("/workflows", "/schedules"),
    "Runs": ("/runs", "/jobs", "/work-items"),
    "Events": ("/events", "/lanes", "/dead-letters"),
    "Workers": ("/workers",),
    "Findings": ("/findings",),
    "Projects": ("/projects",),
    "Inventory": (
        "/inventory",
        "/inventory/services",
        "/inventory/certificates",
        "/inventory/urls",
        "/screenshots",
    ),
    "Targets": ("/targets", "/sources", "/related-domains"),
    "Notifications": ("/notifications",),
    "Settings": ("/integrations", "/policies", "/exposure", "/members", "/keys", "/advisories"),
    "Health": ("/health",),
}
"""The pages of each menu entry. The entry opens the first permitted one, and the others are its tabs."""

MENU_GROUPS: Final = {
    **dict.fromkeys(("Workflows", "Runs", "Events", "Workers"), "Orchestration"),
    **dict.fromkeys(("Findings", "Projects", "Inventory", "Targets"), "Attack surface"),
    **dict.fromkeys(("Notifications", "Settings", "Health"), "Workspace"),
}
"""The heading above each menu entry."""

EXPORT_PAGE_SIZE: Final = 2_000


@dataclass(slots=True)
class Context:
    """The request, session and input values that are passed to a console page or action handler.

    `access` holds the user's permissions and the request's database transaction.
    """

    request: Request
    session: Session
    access: Access
    values: Values
    """The query parameters of a GET, or the fields of a POST."""
    background: BackgroundTasks = field(default_factory=BackgroundTasks)
    is_query_parsed: bool = False
    is_export: bool = False
    new_token: str = ""
    """The session's token, if this request replaced it."""

    @property
    def resources(self) -> Resources:
        return get_resources(self.request)

    def value(self, name: str) -> str:
        """Return an input exactly as it was sent, or an empty string."""
        return self.values.get(name, [""])[0]

    @property
    def shown(self) -> list[str] | None:
        """What the member has confirmed of the form's plan, or None if the form had none."""
        if "_shown" not in self.values:
            return None
        return " ".join(self.values["_shown"]).split()

    def can(self, permission: Permission) -> bool:
        return self.access.principal.has(permission)

    async def load_use(self) -> WorkspaceUse:
        """Return which halves the workspace uses. A member who is limited to projects sees only scans."""
        if self.access.principal.is_limited:
            return WorkspaceUse(has_scans=True)
        return await load_use(self.access.conn, self.access.workspace_id)

    def query[ModelT: BaseModel](self, model: type[ModelT]) -> ModelT:
        """Parse the request's query parameters into an instance of `model`.

        The console rejects a request that has query parameters unless the page's handler calls this method.
        """
        self.is_query_parsed = True
        parsed = parse(model, self.values)
        is_paged = self.is_export and "limit" in model.model_fields
        return parsed.model_copy(update={"limit": EXPORT_PAGE_SIZE}) if is_paged else parsed

    @asynccontextmanager
    async def platform(self) -> AsyncIterator[PlatformAccess]:
        """Open a database transaction that can see all workspaces.

        Raises `Forbidden` unless the signed-in member administers the whole installation.
        """
        self.access.principal.require(Permission.PLATFORM_ADMIN)
        async with self.resources.system_pool.acquire() as conn, conn.transaction():
            yield PlatformAccess(conn, self.access.principal)


class Reauthentication(Enum):
    """What a member must enter to confirm an action, as far as they have a password and a second factor."""

    NONE = auto()
    STANDARD = auto()
    """The password, and a code unless one has recently confirmed an action in this session."""
    FULL = auto()
    """The password and a code."""


@dataclass(frozen=True)
class ConsoleRoute:
    """A route of the web console. `permission` is None if every member may use it."""

    path: str
    permission: Permission | None
    label: str
    handler: Callable[..., Awaitable[object]]
    is_action: bool = False
    style: str = ""
    reauthentication: Reauthentication = Reauthentication.NONE

    @cached_property
    def pattern(self) -> re.Pattern[str]:
        return compile_path(self.path)[0]

    def allows(self, principal: Principal) -> bool:
        return not self._is_beyond_limit(principal) and (
            not self.permission or principal.has(self.permission)
        )

    def authorize(self, principal: Principal) -> None:
        """Raise `member.limited` or `member.permission` unless the route `allows` the member."""
        if self._is_beyond_limit(principal):
            detail = "Your access is limited to projects, and this is not part of them. Ask an administrator."
            raise Forbidden(detail, code="member.limited")
        if self.permission:
            principal.require(self.permission)

    def _is_beyond_limit(self, principal: Principal) -> bool:
        return principal.is_limited and self.path not in PROJECT_ROUTES and self.path not in PERSONAL_ROUTES


ROUTES: Final[list[ConsoleRoute]] = []
_ROUTES_BY_SECTION: Final[dict[str, list[ConsoleRoute]]] = {}
"""The routes by their first path segment, which is never a parameter. A page looks up each of its links."""


def _register(route: ConsoleRoute) -> None:
    ROUTES.append(route)
    _ROUTES_BY_SECTION.setdefault(_get_section(route.path), []).append(route)


def _get_section(path: str) -> str:
    return path.removeprefix("/").partition("/")[0]


def page[PageT: Callable[..., Awaitable[View | Response | Deferred]]](
    path: str, permission: Permission | None, label: str = ""
) -> Callable[[PageT], PageT]:
    """Return a decorator that registers a console page. Its handler takes a `Context` and path parameters."""

    def register(handler: PageT) -> PageT:
        _register(ConsoleRoute(path, permission, label, handler))
        return handler

    return register


def action[ActionT: Callable[..., Awaitable[Form]]](
    path: str,
    permission: Permission | None,
    label: str,
    style: str = "",
    *,
    reauthentication: Reauthentication | None = None,
) -> Callable[[ActionT], ActionT]:
    """Return a decorator that registers a console action, such as cancelling a run.

    The decorated function only builds and returns a `Form`. A GET request shows that form, and a POST request
    calls the form's `submit`, which makes the change. `style` is `primary`, `secondary`, `minor` or
    `danger`. Actions that need `workspace:admin` also need reauthentication by default.
    """
    default = Reauthentication.STANDARD if permission is Permission.WORKSPACE_ADMIN else Reauthentication.NONE

    def register(handler: ActionT) -> ActionT:
        _register(
            ConsoleRoute(
                path,
                permission,
                label,
                handler,
                is_action=True,
                style=style,
                reauthentication=reauthentication or default,
            )
        )
        return handler

    return register


def find_route(url: str) -> ConsoleRoute | None:
    """Return the route that matches a URL relative to the console's root, or None."""
    path = url.partition("?")[0].partition("#")[0]
    candidates = _ROUTES_BY_SECTION.get(_get_section(path), ())
    return next((route for route in candidates if route.pattern.fullmatch(path)), None)


def find_menu_entry(path: str) -> str | None:
    """Return the name of the menu entry under which a page belongs."""
    entries = (name for name, paths in NAVIGATION.items() if _get_section(path) in map(_get_section, paths))
    return next(entries, None)


def find_parent(path: str) -> str:
    """Return the path of the closest console page above `path` in the URL hierarchy, or `/`."""
    while path := path.rpartition("/")[0]:
        if (route := find_route(path)) and not route.is_action:
            return path
    return "/"
