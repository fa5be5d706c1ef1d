"""Binary messages built from named fields. `le` and `be` encode little- and big-endian unsigned integers."""

from struct import Struct

u8 = Struct("B").pack
le16, le32, le64 = (Struct(f"<{code}").pack for code in "HIQ")
be16, be32 = (Struct(f">{code}").pack for code in "HI")


def pack(**fields: bytes) -> bytes:
    """Join a message's fields in order. Their names are for the reader, and `bytes(n)` is n zeros."""
    return b"".join(fields.values())


def dcerpc_message(kind: int, body: bytes) -> bytes:
    """Build an unfragmented, unauthenticated message. Source: DCE 1.1 RPC, chapter 12."""
    return pack(
        version=u8(5), minor_version=u8(0), kind=u8(kind), first_and_last_fragment=u8(3),
        little_endian=le32(0x10), length=le16(16 + len(body)), auth_length=le16(0), call=le32(1), body=body,
    )  # fmt: skip
