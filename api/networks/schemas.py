"""Request and response models for internal networks."""

from typing import Annotated

from pydantic import Field, StringConstraints

from api.schemas import Printable, RequestModel
from runlane.scanning.tools.targets import MAX_CIDRS

NetworkName = Annotated[Printable, StringConstraints(min_length=1, max_length=100, strip_whitespace=True)]
Cidrs = Annotated[
    list[Annotated[Printable, StringConstraints(max_length=50)]],
    Field(
        min_length=1,
        max_length=MAX_CIDRS,
        description="The address ranges that the network's workers may scan.",
    ),
]


class NewNetwork(RequestModel):
    """An internal network to create."""

    name: NetworkName
    cidrs: Cidrs = Field(examples=[["10.1.0.0/16"]])


class NetworkPatch(RequestModel):
    """Changes to a network. Omitted fields are kept."""

    name: NetworkName | None = None
    cidrs: Cidrs | None = None
