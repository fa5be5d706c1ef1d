"""Members' second factors: an authenticator app (TOTP, RFC 6238) with recovery codes.

A second factor belongs to the member, not to a password. It outlasts new passwords, the removal of an issuer
and the member's own removal, so none of these is a way around it. Only `remove` and `reset` delete it.
"""

import base64
import hashlib
import hmac
import secrets
from dataclasses import asdict
from datetime import datetime
from typing import Final
from uuid import UUID

from cryptography.hazmat.primitives.hashes import SHA1
from cryptography.hazmat.primitives.twofactor.totp import TOTP
from sqlalchemy import delete, func, insert, select, update

from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.core import names
from runlane.core.crypto import EncryptedValue, Keyring
from runlane.core.errors import Conflict, Forbidden, Invalid
from runlane.db import query
from runlane.db.connection import Connection, Pool
from runlane.db.tables import api_keys, second_factors, workspaces
from runlane.workspaces.api_keys import lock_caller
from runlane.workspaces.attempts import SUCCEEDED, begin_attempt, fail_attempt
from runlane.workspaces.issuers import MEMBER_QUOTA
from runlane.workspaces.members import MemberRow, close_all_sessions, get_member
from runlane.workspaces.secrets import reencrypt_table
from runlane.workspaces.sessions import Session, SignIn, record_member_action

TOTP_STEP_S: Final = 30
RECOVERY_CODE_COUNT: Final = 10


async def verify(pool: Pool, member: MemberRow, code: str, keyring: Keyring) -> UUID | None:
    """Use up an authenticator or recovery code, and return the factor's id, or None if the member has none.

    Call this only after the first factor was accepted, so that strangers cannot block the second. It takes
    the `runlane_system` pool, to commit failures.

    Raises:
        Unauthenticated: `sign_in.invalid`.
    """
    code, own = "".join(code.split()).replace("-", "").upper(), _owned_by(member)
    digest, digests = _hash_recovery_code(code), second_factors.c.recovery_digests
    succeed = update(second_factors).where(own).values(SUCCEEDED).returning(second_factors.c.id)
    async with pool.acquire() as conn, conn.transaction():
        if not await query.exists(conn, second_factors, own):
            return None
        # A recovery code cannot be guessed, so it also works while someone's guesses block the app's codes.
        recover = succeed.where(digests.contains([digest]))
        factor_id: UUID | None = await query.fetch_value(
            conn, recover.values(recovery_digests=func.array_remove(digests, digest))
        )
        if factor_id:
            principal = SignIn(member.workspace_id, member.id).principal
            await record_member_action(conn, principal, AuditAction.MEMBER_RECOVERY_CODE_USE)
            return factor_id
    if row := await begin_attempt(pool, second_factors, own):
        key = keyring.decrypt(query.to_row(row, EncryptedValue), _encryption_context(member.id))
        step = find_step(key, code, row["now"])
        unused = succeed.where(second_factors.c.id == row["id"], second_factors.c.totp_step < step)
        factor_id = await pool.fetchval(*query.to_sql(unused.values(totp_step=step)))
    return factor_id or await fail_attempt(pool, row, member.subject)


def generate_totp_key() -> str:
    """Return 160 random bits in Base32, the form that authenticator apps accept."""
    return base64.b32encode(secrets.token_bytes(20)).decode()


def build_totp(key: str) -> TOTP:
    return TOTP(base64.b32decode(key), 6, SHA1(), TOTP_STEP_S)  # noqa: S303  # Many apps support only SHA-1.


def find_step(key: str, code: str, now: datetime) -> int:
    """Return the time step in which a code is valid, allowing one step of clock drift, or else 0."""
    totp, current, entered = build_totp(key), int(now.timestamp()) // TOTP_STEP_S, code.replace(" ", "")
    for step in (current + 1, current, current - 1):
        if hmac.compare_digest(totp.generate(step * TOTP_STEP_S), entered.encode()):
            return step
    return 0


async def enroll(conn: Connection, session: Session, key: str, code: str, keyring: Keyring) -> list[str]:
    """Make `key` the member's second factor, end their other sessions and return new recovery codes.

    Raises:
        Invalid: `second_factor.code`, if `code` is not a current code of `key`.
    """
    step = find_step(key, code, await query.fetch_value(conn, select(query.clock_timestamp())))
    if not step:
        detail = "This code is incorrect. Enter the current one, and check your device's clock."
        raise Invalid(detail, code="second_factor.code", fields={"secret_new_code": detail})
    await _delete_own(conn, session, AuditAction.MEMBER_SECOND_FACTOR_ADD)
    encrypted = asdict(keyring.encrypt(key, _encryption_context(session.member_id)))
    owner = {"workspace_id": session.workspace_id, "member_id": session.member_id}
    await query.execute(conn, insert(second_factors).values(**owner, **encrypted, totp_step=step))
    return await _store_recovery_codes(conn, session.member)


async def replace_recovery_codes(conn: Connection, session: Session) -> list[str]:
    """Return new recovery codes, and end the member's other sessions. Raises `second_factor.missing`."""
    _require_second_factor(session)
    await lock_caller(conn, session.principal)
    await close_all_sessions(conn, session.workspace_id, session.member_id, session.id)
    await record_member_action(conn, session.principal, AuditAction.MEMBER_RECOVERY_CODES_REPLACE)
    return await _store_recovery_codes(conn, session.member)


async def count_recovery_codes(conn: Connection, member: MemberRow) -> int:
    unused = select(func.cardinality(second_factors.c.recovery_digests)).where(_owned_by(member))
    return await query.fetch_value(conn, unused) or 0


async def remove(conn: Connection, session: Session) -> None:
    """Remove the signed-in member's second factor. Raises `second_factor.required` or `.missing`."""
    _require_second_factor(session)
    if session.requires_second_factor:
        detail = f"The workspace '{session.workspace}' requires a second factor. Replace yours instead."
        raise Conflict(detail, code="second_factor.required")
    await _delete_own(conn, session, AuditAction.MEMBER_SECOND_FACTOR_REMOVE)


async def reset(conn: Connection, member: MemberRow, caller: Session | None, audit: AuditContext) -> None:
    """Remove another member's second factor, and end their sessions and links.

    `caller` is None for the operator. It is never an API key, which is only one factor.

    Raises:
        Forbidden: `second_factor.missing` if the caller has none; `second_factor.key_issued`;
            `second_factor.own`; `permission.not_grantable`.
        Conflict: `second_factor.not_set`.
    """
    await (lock_caller(conn, caller.principal) if caller else MEMBER_QUOTA.lock(conn, member.workspace_id))
    if caller:
        _require_second_factor(caller)
        await _require_no_key_issuer(conn, caller)
        caller.principal.require_grantable(
            (await get_member(conn, member.workspace_id, member.id)).permissions
        )
        if caller.member_id == member.id:
            raise Forbidden("Change your own second factor on your account page.", code="second_factor.own")
    if not await query.execute(conn, delete(second_factors).where(_owned_by(member))):
        detail = f"'{member.subject}' has no second factor, so a sign-in link is enough."
        raise Conflict(detail, code="second_factor.not_set")
    await close_all_sessions(conn, member.workspace_id, member.id)
    action, subject = AuditAction.MEMBER_SECOND_FACTOR_RESET, names.member_subject(member.id)
    await record_audit(
        conn, audit, AuditEntry(action, member.workspace_id, subject, None, value=member.subject)
    )


async def set_required(
    conn: Connection, workspace_id: UUID, is_required: bool, caller: Session | None, audit: AuditContext
) -> None:
    """Set whether a workspace's members need a second factor. It also applies to open sessions.

    `caller` is as for `reset`. Raises `second_factor.missing`, or `.key_issued` when lifting the policy.
    """
    if caller:
        _require_second_factor(caller)
        await lock_caller(conn, caller.principal)
        if not is_required:
            await _require_no_key_issuer(conn, caller)
    changed = update(workspaces).filter_by(id=workspace_id, requires_second_factor=not is_required)
    if await query.execute(conn, changed.values(requires_second_factor=is_required)):
        subject, value = names.workspace_subject(workspace_id), "required" if is_required else "optional"
        entry = AuditEntry(AuditAction.SECOND_FACTOR_POLICY, workspace_id, subject, None, value=value)
        await record_audit(conn, audit, entry)


async def reencrypt_totp_keys(conn: Connection, keyring: Keyring) -> int:
    """Re-encrypt all second factors with the newest key, and return how many were changed."""
    return await reencrypt_table(
        conn, keyring, second_factors, lambda row: _encryption_context(row["member_id"])
    )


def _require_second_factor(session: Session) -> None:
    if not session.has_second_factor:
        detail = "You need a second factor for this. Add one on your account page."
        raise Forbidden(detail, code="second_factor.missing")


async def _require_no_key_issuer(conn: Connection, session: Session) -> None:
    """Refuse a session that comes from an API key, whose holder could have added its second factor."""
    is_issuer = (api_keys.c.workspace_id == session.workspace_id) & api_keys.c.id.in_(session.issuers)
    if await query.exists(conn, api_keys, is_issuer):
        detail = (
            "Your sign-in comes from a link that an API key issued, which is only one factor. "
            "Ask the operator for a link from `runlane sign-in`, and set your password with it."
        )
        raise Forbidden(detail, code="second_factor.key_issued")


async def _delete_own(conn: Connection, session: Session, action: AuditAction) -> None:
    await lock_caller(conn, session.principal)
    await query.execute(conn, delete(second_factors).where(_owned_by(session.member)))
    await close_all_sessions(conn, session.workspace_id, session.member_id, session.id)
    await record_member_action(conn, session.principal, action)


async def _store_recovery_codes(conn: Connection, member: MemberRow) -> list[str]:
    codes = [base64.b32encode(secrets.token_bytes(15)).decode() for _ in range(RECOVERY_CODE_COUNT)]
    digests = [_hash_recovery_code(code) for code in codes]
    await query.execute(
        conn, update(second_factors).where(_owned_by(member)).values(recovery_digests=digests)
    )
    return ["-".join(code[start : start + 6] for start in range(0, len(code), 6)) for code in codes]


def _hash_recovery_code(code: str) -> bytes:
    # 120 random bits need no slow hash. Without a key, the codes also survive the loss of the keyring.
    return hashlib.sha256(code.encode()).digest()


def _owned_by(member: MemberRow) -> query.Condition:
    return (second_factors.c.workspace_id == member.workspace_id) & (second_factors.c.member_id == member.id)


def _encryption_context(member_id: UUID) -> str:
    return f"member/{member_id}/totp"
