"""Request and response models for members and permission groups."""

from datetime import datetime
from typing import Annotated, Literal
from uuid import UUID

from pydantic import Field, StringConstraints

from api.schemas import Name, Printable, ReasonRequest, ResponseModel

ShortName = Annotated[Printable, StringConstraints(min_length=1, max_length=100, pattern=r"^\S(.*\S)?$")]
ProjectNames = Annotated[list[ShortName], Field(max_length=50)]


class Member(ResponseModel):
    """A member of the workspace, or an invitation that has not been accepted."""

    id: UUID
    name: str = Field(validation_alias="subject", description="A lowercase email address or user name.")
    group: str | None
    permissions: list[str]
    projects: list[str] | None = Field(
        description="The projects that the member is limited to, or null for no limit."
    )
    status: Literal["active", "invited", "expired"]
    has_second_factor: bool
    invited_by: list[str] = Field(description="The inviter, followed by those who issued their access.")
    invitation_expires_at: datetime | None
    signed_in_at: datetime | None
    created_at: datetime


class MemberLink(Member):
    """A member and the link with which they sign in."""

    url: str = Field(description="A one-time link that is shown only here, or the single sign-on page.")


class MemberGroup(ReasonRequest):
    """The permission group to put a member in."""

    group: ShortName = Field(description="The name of a permission group.")


class NewInvitation(ReasonRequest):
    """A person to invite."""

    group: ShortName | None = Field(
        None, description="The name of a permission group. Default: viewers, or the renewed invitation's."
    )
    email: Name
    projects: ProjectNames | None = Field(
        None,
        description="Limit the member to these projects (names or IDs). A renewal keeps an earlier limit.",
    )


class MemberProjects(ReasonRequest):
    """The projects to limit a member to."""

    projects: ProjectNames | None = Field(
        description="Names or IDs. Null lifts the limit. An empty list shows nothing."
    )


class NewPermissionGroup(ReasonRequest):
    """A permission group to create or replace."""

    name: ShortName
    permissions: list[ShortName] = Field(min_length=1, max_length=100)


class PermissionGroup(ResponseModel):
    """A named set of permissions for members. Built-in groups cannot be changed."""

    id: UUID
    name: str
    permissions: list[str]
    is_built_in: bool
