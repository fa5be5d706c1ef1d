"""What its owner intends for one port of a host, and whether a site opens without a login.

The server works out an `Intent` from the declarations. It gives that to the probes, and judges their reports
by it again, because a declaration may change while a job runs.

Source: `docs/guides/declarations.md`.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from fnmatch import fnmatchcase
from typing import Final
from urllib.parse import unquote, urlsplit

PORT_CHECK: Final = "unintended-port"
LOGIN_CHECK: Final = "unintended-public-page"
BYPASS_CHECK: Final = "login-missing-on-other-port"
INTENT_CHECKS: Final = (PORT_CHECK, LOGIN_CHECK, BYPASS_CHECK)

PUBLIC_PATH: Final = re.compile(r"/[^\s\x00-\x1f?#]{0,199}")


class Access(StrEnum):
    """What a visitor without credentials gets."""

    OPEN = "open"
    LOGIN = "login"
    UNKNOWN = "unknown"  # a script draws the page, or a login form stands beside other content
    NONE = "none"  # an error, a server's default page or a redirect to another site


@dataclass(frozen=True, slots=True)
class Intent:
    """The rules for one port of one host. The default allows anything."""

    is_forbidden: bool = False
    """Whether the port must be closed."""
    public_paths: Sequence[Sequence[str]] = ()
    """One list for each declaration that requires a login."""
    login_port: int | None = None
    """The port on which the host's main site asks for a login, if nothing is declared about this one."""

    def needs_login(self, path: str) -> bool:
        return not all(any(_covers(entry, path) for entry in entries) for entries in self.public_paths)

    def is_violated(self, check_id: str, url: str | None) -> bool:
        """Return whether what one of `INTENT_CHECKS` has seen is a departure from this intent."""
        if check_id == LOGIN_CHECK:
            return self.needs_login(urlsplit(url or "/").path)
        return self.is_forbidden if check_id == PORT_CHECK else self.login_port is not None


def _covers(entry: str, path: str) -> bool:
    """An entry covers what is below it, except that `/` is only the front page. `*` matches any text."""
    if entry == "/":
        return path == "/"
    pattern = unquote(entry).rstrip("/").replace("[", "[[]").replace("?", "[?]")
    return fnmatchcase(f"{unquote(path)}/", f"{pattern}/*")
