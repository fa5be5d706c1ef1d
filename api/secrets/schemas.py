"""Request and response models for secrets."""

from datetime import datetime
from typing import Annotated
from uuid import UUID

from pydantic import AfterValidator, Field, SecretStr

from api.schemas import Answer, ReasonRequest

MIN_VALUE_LENGTH = 8
"""Shorter values cannot be told from ordinary words when what a tool says is cleaned of them."""

MAX_VALUE_LENGTH = 8_192


def _reject_nul(value: SecretStr) -> SecretStr:
    if "\0" in value.get_secret_value():
        raise ValueError("a text without NUL is required")
    return value


class SecretValue(ReasonRequest):
    """The value of a secret."""

    value: Annotated[SecretStr, AfterValidator(_reject_nul)] = Field(
        min_length=MIN_VALUE_LENGTH,
        max_length=MAX_VALUE_LENGTH,
        description="what tools are given; it is never shown",
    )


class Secret(Answer):
    """A secret without its value."""

    id: UUID
    name: str
    key_id: str = Field(description="which key it is encrypted with")
    created_at: datetime
    rotated_at: datetime | None = Field(description="when its value was replaced")


class SecretList(Answer):
    """Secrets of a workspace."""

    items: list[Secret]


class SecretsRotated(Answer):
    """What a rotation of the keys of secrets did."""

    key_id: str
    rotated: int
