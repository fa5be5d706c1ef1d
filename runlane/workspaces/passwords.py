"""Members' passwords, hashed with Argon2id.

Whoever creates a sign-in link could use it to set the member's password. So a password keeps the issuers and
permission limit of that link, passes them to its sessions, and ends with them (see `issuers.py`).
"""

import asyncio
import re
import unicodedata
from collections.abc import Callable
from dataclasses import asdict, dataclass
from typing import Final
from uuid import UUID, uuid4

from argon2 import PasswordHasher
from argon2.exceptions import VerifyMismatchError
from sqlalchemy import Text, cast, delete, insert, select, update

from runlane.bridge.bus.audit import AuditAction
from runlane.core.errors import Invalid, RateLimited, Unauthenticated
from runlane.core.offload import run_in_thread
from runlane.db import query
from runlane.db.connection import Connection, Pool
from runlane.db.tables import members, passwords, sessions, workspaces
from runlane.workspaces.api_keys import lock_caller
from runlane.workspaces.attempts import SUCCEEDED, begin_attempt, fail_attempt
from runlane.workspaces.issuers import MEMBER_QUOTA
from runlane.workspaces.leaked_passwords import find_index, is_listed
from runlane.workspaces.members import MemberRow, close_all_sessions
from runlane.workspaces.sessions import Session, SignIn, record_member_action

MIN_LENGTH: Final = 12
MAX_LENGTH: Final = 256
MIN_SCORE: Final = 4
"""The least zxcvbn score, about 10^10 guesses. Any three parts reach 3, even `Summer`, `2026` and `!!!`."""
MAX_SCORED_LENGTH: Final = 24
"""zxcvbn needs seconds for some longer passwords, so only their beginning is scored."""
HASH_WAIT_S: Final = 10

# Source: OWASP, "Password Storage Cheat Sheet".
_HASHER: Final = PasswordHasher(time_cost=2, memory_cost=19 * 1024, parallelism=1)


@dataclass(frozen=True, slots=True)
class VerifiedPassword:
    """A password that was entered correctly. `id` changes whenever the password does."""

    id: UUID
    member: MemberRow


async def hash_new_password(password: str, repeated: str, name: str, workspace: str) -> str:
    """Validate and hash the new password of the member `name`. Raises `password.invalid` or `RateLimited`."""
    normalized = _normalize(password)
    if password != repeated:
        detail = "The two passwords differ. Enter the same one twice."
    elif not MIN_LENGTH <= len(normalized) <= MAX_LENGTH:
        detail = f"A password must have {MIN_LENGTH} to {MAX_LENGTH} characters."
    elif await _run_limited("strength", lambda: _is_guessable(normalized, name, workspace)):
        detail = "This password has been leaked or is too easy to guess. Start with several unrelated words."
    else:
        return await _run_limited("hash", lambda: _HASHER.hash(normalized))
    raise Invalid(detail, code="password.invalid", fields={"secret_new": detail})


async def verify(pool: Pool, name: str, password: str, workspace: str = "") -> VerifiedPassword:
    """Check the password of the member `name`. `workspace` is a name, an id or empty.

    This takes the `runlane_system` pool, to commit failures and to hold no connection while hashing.

    Raises:
        Unauthenticated: `sign_in.invalid`, alike for unknown names, wrong values and blocked passwords.
        RateLimited: Too many passwords are waiting to be hashed.
    """
    name, workspace, row = name.strip().lower(), workspace.strip(), None
    if (name + workspace).isprintable():
        row = await begin_attempt(pool, passwords, _find_by_name(name, workspace))
    is_correct = await _run_limited("hash", lambda: _matches(row["hash"] if row else None, password))
    if row and is_correct:
        succeed = update(passwords).filter_by(workspace_id=row["workspace_id"], id=row["id"])
        await pool.execute(*query.to_sql(succeed.values(SUCCEEDED)))
        return VerifiedPassword(row["id"], MemberRow(row["member_id"], row["workspace_id"], name))
    return await fail_attempt(pool, row, name)


async def confirm(pool: Pool, session: Session, password: str) -> None:
    """Check the signed-in member's password like `verify`, but count failures for the session.

    So strangers who block a password by guessing cannot keep an administrator from acting.
    """
    own = (sessions.c.workspace_id == session.workspace_id) & (sessions.c.id == session.id)
    row = await begin_attempt(pool, sessions, own)
    hashed = await pool.fetchval(*query.to_sql(select(passwords.c.hash).where(_owned_by(session))))
    if not row or not await _run_limited("hash", lambda: _matches(hashed, password)):
        await fail_attempt(pool, row, session.subject)
    await pool.execute(*query.to_sql(update(sessions).where(own).values(SUCCEEDED)))


async def redeem(conn: Connection, verified: VerifiedPassword) -> SignIn:
    """Permit a session in this transaction, or raise `sign_in.invalid` if the password has since changed."""
    workspace_id = verified.member.workspace_id
    await MEMBER_QUOTA.lock(conn, workspace_id)
    statement = select(*query.columns(passwords, SignIn)).filter_by(workspace_id=workspace_id, id=verified.id)
    if sign_in := await query.fetch_optional(conn, statement, SignIn):
        return sign_in
    raise Unauthenticated("Your password has just been changed. Sign in again.", code="sign_in.invalid")


async def list_issued(conn: Connection, workspace_id: UUID, issuer_id: UUID) -> list[str]:
    """Return the names of the members whose passwords end with an issuer."""
    statement = select(members.c.subject).join_from(passwords, members).filter_by(workspace_id=workspace_id)
    return sorted(await query.fetch_values(conn, statement.where(passwords.c.issuers.contains([issuer_id]))))


async def reset_password(
    conn: Connection, sign_in: SignIn, hashed: str, kept_session_id: UUID | None = None
) -> None:
    """Give a member a new password, and end their other sessions and links. A second factor stays."""
    await query.execute(conn, delete(passwords).where(_owned_by(sign_in)))
    await query.execute(conn, insert(passwords).values(**asdict(sign_in), hash=hashed))
    await close_all_sessions(conn, sign_in.workspace_id, sign_in.member_id, kept_session_id)
    await record_member_action(conn, sign_in.principal, AuditAction.MEMBER_PASSWORD_SET)


async def set_password(conn: Connection, session: Session, hashed: str) -> None:
    """Set the signed-in member's password, and end their other sessions. First `confirm` any current one."""
    await lock_caller(conn, session.principal)
    if await query.execute(conn, update(passwords).where(_owned_by(session)).values(id=uuid4(), hash=hashed)):
        await close_all_sessions(conn, session.workspace_id, session.member_id, session.id)
        await record_member_action(conn, session.principal, AuditAction.MEMBER_PASSWORD_SET)
    else:
        own = select(*query.columns(sessions, SignIn)).filter_by(
            workspace_id=session.workspace_id, id=session.id
        )
        await reset_password(conn, await query.fetch_one(conn, own, SignIn), hashed, session.id)


def _find_by_name(name: str, workspace: str) -> query.Condition:
    # The oldest membership is the default, so another workspace cannot displace it by inviting the same name.
    candidates = passwords.alias()
    statement = select(candidates.c.id).join_from(candidates, members)
    statement = statement.join(workspaces, workspaces.c.id == members.c.workspace_id)
    statement = statement.where(members.c.subject == name, workspaces.c.deleted_at.is_(None))
    if workspace:
        statement = statement.where(
            (workspaces.c.name == workspace) | (cast(workspaces.c.id, Text) == workspace)
        )
    return passwords.c.id == statement.order_by(members.c.id).limit(1).scalar_subquery()


def _is_guessable(password: str, name: str, workspace: str) -> bool:
    """Look the password up among leaked ones, also without case, accents and separators, and score it."""
    from zxcvbn import zxcvbn  # Its dictionaries take memory, and most processes never need them.

    words = ["runlane", name, workspace, *re.findall(r"[^\W_]+", f"{name} {workspace}")]
    plain = "".join(filter(str.isalnum, unicodedata.normalize("NFKD", password).casefold()))
    forms = (password, password.lower(), plain)
    index = find_index()
    is_leaked = any(is_listed(index, form.encode()) for form in forms)
    return is_leaked or zxcvbn(password[:MAX_SCORED_LENGTH], words)["score"] < MIN_SCORE


async def _run_limited[ResultT](purpose: str, function: Callable[[], ResultT]) -> ResultT:
    """Run in a thread, one call per purpose at a time, so that all hashing takes one core and 19 MiB."""
    try:
        async with asyncio.timeout(HASH_WAIT_S):
            return await run_in_thread(f"{__name__}.{purpose}", function)
    except TimeoutError:
        raise RateLimited("Too many people are signing in. Try again shortly.", HASH_WAIT_S) from None


def _matches(hashed: str | None, password: str) -> bool:
    if hashed is None:
        _HASHER.hash("")  # An unknown name must cost as much time as a known one.
        return False
    try:
        return _HASHER.verify(hashed, _normalize(password))
    except VerifyMismatchError:
        return False


def _normalize(password: str) -> str:
    # Keyboards encode accents differently. What is cut off here is too long to be valid either way.
    return unicodedata.normalize("NFC", password[: 4 * MAX_LENGTH + 1])


def _owned_by(owner: Session | SignIn) -> query.Condition:
    return (passwords.c.workspace_id == owner.workspace_id) & (passwords.c.member_id == owner.member_id)
