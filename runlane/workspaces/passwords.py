"""Members' passwords (Argon2id) and their optional second factor (TOTP, RFC 6238).

Whoever creates a sign-in link could use it to set the member's password. So a password keeps the issuers and
scope limit of that link, passes them to its sessions, and ends with them (see `issuers.py`).
"""

import asyncio
import base64
import hmac
import secrets
import unicodedata
from collections.abc import Callable
from dataclasses import asdict, dataclass
from datetime import datetime, timedelta
from typing import Final, TypeVar
from uuid import UUID, uuid4

from argon2 import PasswordHasher
from argon2.exceptions import VerifyMismatchError
from cryptography.hazmat.primitives.hashes import SHA1
from cryptography.hazmat.primitives.twofactor.totp import TOTP
from sqlalchemy import delete, insert, select, update

from runlane.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.core import names
from runlane.core.crypto import EncryptedValue, Keyring
from runlane.core.errors import Invalid, RateLimited, Unauthenticated
from runlane.core.offload import run_in_thread
from runlane.db import query
from runlane.db.connection import Connection, Pool, Record
from runlane.db.tables import members, passwords, sessions
from runlane.workspaces.api_keys import lock_caller
from runlane.workspaces.issuers import MEMBER_QUOTA
from runlane.workspaces.members import close_all_sessions
from runlane.workspaces.secrets import reencrypt_table
from runlane.workspaces.sessions import Session, SignIn, record_member_action

ResultT = TypeVar("ResultT")

MIN_LENGTH: Final = 12
MAX_LENGTH: Final = 256
MIN_DISTINCT_CHARACTERS: Final = 5
MAX_FAILURES: Final = 5
"""Consecutive failures that block a password, for a minute at first and twice as long after each further."""
MAX_BLOCK: Final = timedelta(minutes=15)
HASH_WAIT_S: Final = 10
TOTP_STEP_S: Final = 30

# Source: OWASP, "Password Storage Cheat Sheet".
_HASHER: Final = PasswordHasher(time_cost=2, memory_cost=19 * 1024, parallelism=1)
_REFUSED: Final = (
    f"The name, password or code is incorrect. After {MAX_FAILURES} failures in a row, wait up to "
    f"{MAX_BLOCK.seconds // 60} minutes or use a new sign-in link."
)

# An attempt counts as a failure until it succeeds, so concurrent guesses cannot exceed the limit.
# The oldest membership is the default, so another workspace cannot displace it by inviting the same name.
_BEGIN_ATTEMPT: Final = """
UPDATE passwords SET failures = failures + 1, blocked_until = CASE WHEN failures + 1 >= $3
  THEN clock_timestamp() + least(interval '1 minute' * 2 ^ least(failures + 1 - $3, 10), $4) END
WHERE coalesce(blocked_until <= clock_timestamp(), true) AND id = (
  SELECT p.id FROM members m JOIN workspaces w ON w.id = m.workspace_id
  JOIN passwords p ON p.workspace_id = m.workspace_id AND p.member_id = m.id
  WHERE m.subject = $1 AND $2 IN ('', w.name, w.id::text) AND w.deleted_at IS NULL ORDER BY m.id LIMIT 1)
RETURNING *, clock_timestamp() AS now
"""


@dataclass(frozen=True, slots=True, repr=False)
class Credentials:
    """What a person enters to sign in. `workspace` is a name, an id or empty."""

    name: str
    password: str
    code: str = ""
    workspace: str = ""


@dataclass(frozen=True, slots=True)
class PasswordRow:
    """A password without its secrets. `id` changes whenever the password or second factor does."""

    id: UUID
    workspace_id: UUID
    has_totp: bool


_COLUMNS: Final = query.columns(passwords, PasswordRow, has_totp=passwords.c.key_id.is_not(None))


async def hash_new_password(password: str, repeated: str, name: str) -> str:
    """Validate and hash the new password of the member `name`. Raises `password.invalid` or `RateLimited`."""
    normalized = _normalize(password)
    if password != repeated:
        detail = "The two passwords differ. Enter the same one twice."
    elif not MIN_LENGTH <= len(normalized) <= MAX_LENGTH:
        detail = f"A password must have {MIN_LENGTH} to {MAX_LENGTH} characters."
    elif len(set(normalized.lower().replace(name, "").replace("password", ""))) < MIN_DISTINCT_CHARACTERS:
        detail = "This password is too easy to guess. Try several unrelated words."
    else:
        return await _run_hasher(lambda: _HASHER.hash(normalized))
    raise Invalid(detail, code="password.invalid", fields={"secret_new": detail})


async def verify(pool: Pool, credentials: Credentials, keyring: Keyring) -> PasswordRow:
    """Check a password and, if the member has a second factor, use up the code.

    This takes the `runlane_system` pool, to commit failures and to hold no connection while hashing.

    Raises:
        Unauthenticated: `sign_in.invalid`, alike for unknown names, wrong values and blocked passwords.
        RateLimited: Too many passwords are waiting to be hashed.
    """
    name, workspace = credentials.name.strip().lower(), credentials.workspace.strip()
    row = None
    if (name + workspace).isprintable():
        row = await pool.fetchrow(_BEGIN_ATTEMPT, name, workspace, MAX_FAILURES, MAX_BLOCK)
    is_correct = await _run_hasher(lambda: _matches(row["hash"] if row else None, credentials.password))
    if row:
        async with pool.acquire() as conn, conn.transaction():
            if is_correct and (verified := await _finish_attempt(conn, row, credentials.code, keyring)):
                return verified
            subject = names.member_subject(row["member_id"])
            entry = AuditEntry(
                AuditAction.MEMBER_SIGN_IN_FAILED, row["workspace_id"], subject, None, value=name
            )
            await record_audit(conn, AuditContext(), entry)
    raise Unauthenticated(_REFUSED, code="sign_in.invalid")


async def redeem(conn: Connection, verified: PasswordRow) -> SignIn:
    """Permit a session in this transaction, or raise `sign_in.invalid` if the password has since changed."""
    await MEMBER_QUOTA.lock(conn, verified.workspace_id)
    statement = select(*query.columns(passwords, SignIn))
    statement = statement.filter_by(workspace_id=verified.workspace_id, id=verified.id)
    if sign_in := await query.fetch_optional(conn, statement, SignIn):
        return sign_in
    raise Unauthenticated(_REFUSED, code="sign_in.invalid")


async def find_password(conn: Connection, session: Session) -> PasswordRow | None:
    statement = select(*_COLUMNS).where(_owned_by(session))
    return await query.fetch_optional(conn, statement, PasswordRow)


async def list_issued(conn: Connection, workspace_id: UUID, issuer_id: UUID) -> list[str]:
    """Return the names of the members whose passwords end with an issuer."""
    statement = select(members.c.subject).join_from(passwords, members).filter_by(workspace_id=workspace_id)
    return sorted(await query.fetch_values(conn, statement.where(passwords.c.issuers.contains([issuer_id]))))


async def reset_password(
    conn: Connection, sign_in: SignIn, hashed: str, kept_session_id: UUID | None = None
) -> None:
    """Give a member a new password without a second factor, and end their other sessions and links."""
    await query.execute(conn, delete(passwords).where(_owned_by(sign_in)))
    await query.execute(conn, insert(passwords).values(**asdict(sign_in), hash=hashed))
    await close_all_sessions(conn, sign_in.workspace_id, sign_in.member_id, kept_session_id)
    await record_member_action(conn, sign_in.principal, AuditAction.MEMBER_PASSWORD_SET)


async def set_password(conn: Connection, session: Session, hashed: str) -> None:
    """Set the signed-in member's password, and end their other sessions. First `verify` any current one."""
    await lock_caller(conn, session.principal)
    if await find_password(conn, session):
        await _change(conn, session, AuditAction.MEMBER_PASSWORD_SET, hash=hashed)
    else:
        own = select(*query.columns(sessions, SignIn)).filter_by(
            workspace_id=session.workspace_id, id=session.id
        )
        await reset_password(conn, await query.fetch_one(conn, own, SignIn), hashed, session.id)


def generate_totp_key() -> str:
    """Return 160 random bits in Base32, the form that authenticator apps accept."""
    return base64.b32encode(secrets.token_bytes(20)).decode()


def build_totp(key: str) -> TOTP:
    return TOTP(base64.b32decode(key), 6, SHA1(), TOTP_STEP_S)  # noqa: S303  # Many apps support only SHA-1.


async def enable_totp(conn: Connection, session: Session, key: str, code: str, keyring: Keyring) -> None:
    """Require codes from `key` with the member's password. Raises `password.code` unless `code` is one."""
    step = _find_step(key, code, await query.fetch_value(conn, select(query.clock_timestamp())))
    if not step:
        detail = "This code is incorrect. Enter the current one, and check your device's clock."
        raise Invalid(detail, code="password.code", fields={"secret_code": detail})
    encrypted = keyring.encrypt(key, _encryption_context(session.member_id))
    await _change(conn, session, AuditAction.MEMBER_TOTP_ENABLE, totp_step=step, **asdict(encrypted))


async def disable_totp(conn: Connection, session: Session) -> None:
    await _change(conn, session, AuditAction.MEMBER_TOTP_DISABLE, key_id=None, nonce=None, ciphertext=None)


async def reencrypt_totp_keys(conn: Connection, keyring: Keyring) -> int:
    """Re-encrypt all second factors with the newest key, and return how many were changed."""
    return await reencrypt_table(conn, keyring, passwords, lambda row: _encryption_context(row["member_id"]))


async def _finish_attempt(conn: Connection, row: Record, code: str, keyring: Keyring) -> PasswordRow | None:
    statement = update(passwords).filter_by(workspace_id=row["workspace_id"], id=row["id"])
    if row["key_id"]:
        key = keyring.decrypt(query.to_row(row, EncryptedValue), _encryption_context(row["member_id"]))
        step = _find_step(key, code, row["now"])
        statement = statement.where(passwords.c.totp_step < step).values(totp_step=step)
    statement = statement.values(failures=0, blocked_until=None)
    return await query.fetch_optional(conn, statement.returning(*_COLUMNS), PasswordRow)


async def _change(conn: Connection, session: Session, action: AuditAction, **values: object) -> None:
    await lock_caller(conn, session.principal)
    await query.execute(conn, update(passwords).where(_owned_by(session)).values(id=uuid4(), **values))
    await close_all_sessions(conn, session.workspace_id, session.member_id, session.id)
    await record_member_action(conn, session.principal, action)


async def _run_hasher(function: Callable[[], ResultT]) -> ResultT:
    """Hash in a thread, one password at a time, so that a flood takes one core and 19 MiB at most."""
    try:
        async with asyncio.timeout(HASH_WAIT_S):
            return await run_in_thread(__name__, function)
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


def _find_step(key: str, code: str, now: datetime) -> int:
    """Return the time step in which a code is valid, allowing one step of clock drift, or else 0."""
    totp, current, entered = build_totp(key), int(now.timestamp()) // TOTP_STEP_S, code.replace(" ", "")
    for step in (current + 1, current, current - 1):
        if hmac.compare_digest(totp.generate(step * TOTP_STEP_S), entered.encode()):
            return step
    return 0


def _normalize(password: str) -> str:
    # Keyboards encode accents differently, and console forms drop surrounding spaces.
    return unicodedata.normalize("NFKC", password.strip(" ")[: 4 * MAX_LENGTH])


def _owned_by(owner: Session | SignIn) -> query.Condition:
    return (passwords.c.workspace_id == owner.workspace_id) & (passwords.c.member_id == owner.member_id)


def _encryption_context(member_id: UUID) -> str:
    return f"member/{member_id}/totp"
