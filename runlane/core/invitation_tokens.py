"""The token that tells a new scan worker where the API is, whom to trust and how to enroll."""

import base64
import ssl
import zlib
from typing import Final, Self

from pydantic import BaseModel, ConfigDict, Field

from runlane.core.errors import Invalid
from runlane.core.setting_types import HttpUrl

_PREFIX: Final = "rli_"
MAX_CA_LENGTH: Final = 16_384


class InvitationToken(BaseModel):
    """The content of a token, which is encoded as compressed JSON and is not encrypted."""

    model_config = ConfigDict(frozen=True)

    url: HttpUrl = Field(min_length=1)
    key: str = Field(pattern=r"^[\w-]+$", repr=False)
    """A single-use enrollment key."""
    ca: str = ""
    """PEM certificates to trust besides the system's."""
    name: str = ""

    def encode(self) -> str:
        packed = zlib.compress(self.model_dump_json(exclude_defaults=True).encode())
        return _PREFIX + base64.urlsafe_b64encode(packed).decode().rstrip("=")

    @classmethod
    def decode(cls, text: str) -> Self:
        """Parse a token, or raise `Invalid` (`invitation.malformed`)."""
        try:
            packed = base64.urlsafe_b64decode(text.strip().removeprefix(_PREFIX) + "==")
            token = cls.model_validate_json(zlib.decompressobj().decompress(packed, 2 * MAX_CA_LENGTH))
            if token.ca:
                ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=token.ca)
        except TypeError, ValueError, zlib.error, ssl.SSLError:
            detail = (
                f"The invitation is incomplete or damaged. Copy all of it, starting with {_PREFIX}, "
                "from the output of `runlane worker invite`."
            )
            raise Invalid(detail, code="invitation.malformed") from None
        return token
