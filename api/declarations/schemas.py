"""Request and response models for declarations of intended exposure."""

from datetime import datetime
from typing import Annotated
from uuid import UUID

from pydantic import Field

from api.schemas import NetworkRef, Printable, ReasonRequest, ResponseModel, ScopeField
from runlane.registry.policies.declarations import MAX_PREVIEWED, MAX_PUBLIC_PATHS, Choice, OpenPort
from runlane_sdk.scope import Scope

MAX_DECIDED = 500


class DeclarationOptions(ReasonRequest):
    ports: Annotated[Printable, Field(max_length=2_000)] | None = Field(
        None, description="The TCP ports that may be open, such as `80,443`, or `none`. Default: any."
    )
    requires_login: bool = Field(False, description="Whether the sites must ask for a login.")
    public_paths: list[Annotated[Printable, Field(max_length=200)]] = Field(
        [],
        max_length=MAX_PUBLIC_PATHS,
        description="The paths that need no login, with all below them. `/` is only the front page.",
    )
    network: NetworkRef = Field(default=None, description="Cover only this internal network (name or id).")


class NewDeclaration(DeclarationOptions):
    """What the hosts of a scope may expose. Without `scope`, it covers all hosts."""

    scope: ScopeField


class Declaration(ResponseModel):
    """The ports that may be open on the hosts of a scope, and whether their sites must ask for a login."""

    id: UUID
    scope: Scope
    network_id: UUID | None
    ports: str | None
    requires_login: bool
    public_paths: list[str]
    reason: str | None
    created_by: str | None
    created_at: datetime


class SavedDeclaration(Declaration):
    """A declaration, with the violations that the inventory already shows. A scan makes them findings."""

    violations: list[OpenPort] = Field(description=f"The first {MAX_PREVIEWED}.")
    violation_count: int
    findings_ended: int = Field(description="The findings that the change has allowed.")


class Declarations(ResponseModel):
    items: list[Declaration]


class PortDecisions(ReasonRequest):
    """A decision about some open ports, each of one host."""

    services: list[UUID] = Field(min_length=1, max_length=MAX_DECIDED, description="The IDs of the ports.")
    choice: Choice = Field(description="`undecided` leaves them to the declarations again.")


class DecidedPorts(ResponseModel):
    items: list[OpenPort]
