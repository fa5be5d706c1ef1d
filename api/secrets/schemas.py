"""Request and response models for secrets."""

from typing import Annotated

from pydantic import AfterValidator, Field, SecretStr

from api.schemas import ReasonRequest, ResponseModel

MIN_VALUE_LENGTH = 8
"""Shorter values could not be distinguished from ordinary words when redacting tool output."""

MAX_VALUE_LENGTH = 8_192


def _reject_nul(value: SecretStr) -> SecretStr:
    if "\0" in value.get_secret_value():
        raise ValueError("The value must not contain NUL characters.")
    return value


class SecretValue(ReasonRequest):
    """The value of a secret."""

    value: Annotated[SecretStr, AfterValidator(_reject_nul)] = Field(
        min_length=MIN_VALUE_LENGTH,
        max_length=MAX_VALUE_LENGTH,
        description="Passed to tools; never returned.",
    )


class SecretsRotated(ResponseModel):
    """The result of re-encrypting secrets: which key was used, and how many secrets were re-encrypted."""

    key_id: str
    rotated: int
