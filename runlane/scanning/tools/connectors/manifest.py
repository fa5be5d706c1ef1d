"""The manifest of a connector: its validation, and how the tool is run."""

import json
import math
import re
from abc import abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Annotated, Final

from pydantic import AfterValidator, Field, TypeAdapter, ValidationError, ValidationInfo, field_validator

from runlane.core import names
from runlane.core.documents import DocumentError, load_document
from runlane.core.errors import Invalid
from runlane.core.validation import to_invalid
from runlane.scanning.tools import Category, FanOut, Tool, Toolset
from runlane.scanning.tools.adapters.adapter import (
    Adapter,
    Command,
    OutputReader,
    PerJob,
    ToolContext,
    ToolJob,
)
from runlane.scanning.tools.adapters.nmap import NmapXmlReader
from runlane.scanning.tools.adapters.options import Schema, ToolOptions
from runlane.scanning.tools.connectors.options import (
    DeclaredOptions,
    ShortArgument,
    expand_arguments,
    option_type,
    option_value,
    placeholder_error,
    require_printable,
)
from runlane.scanning.tools.connectors.records import RecordReader, job_line
from runlane.scanning.tools.products import normalize_service
from runlane_sdk._values.validation import StrictModel

MAX_SOURCE_BYTES: Final = 64 * 1024
MAX_BATCH_S: Final = 86_400

_REGISTRY: Final = re.compile(r"[a-z0-9](?:[a-z0-9.-]{0,252}[a-z0-9])?(?::[0-9]{1,5})?")
_IMAGE_PATH: Final = re.compile(r"[a-z0-9](?:[a-z0-9._-]{0,126}[a-z0-9])?")
_PROGRAM: Final = re.compile(r"/[A-Za-z0-9._/+-]{1,254}")

_ISOLATED: Final = "Container isolation cannot be relaxed; remove this key"
_DOCKER_KEY_HINTS: Final[Mapping[str, str]] = {
    **dict.fromkeys(("privileged", "cap_add", "capabilities", "devices", "device_requests"), _ISOLATED),
    **dict.fromkeys(("mounts", "volumes", "binds", "volumes_from", "ports"), _ISOLATED),
    **dict.fromkeys(("network_mode", "pid_mode", "ipc_mode", "userns_mode", "security_opt"), _ISOLATED),
    **dict.fromkeys(("env", "environment"), "Pass options as arguments or on standard input instead"),
    "user": "The worker chooses an unprivileged user; remove this key",
    "tag": "Tags are mutable; pin the image with 'digest' instead",
}
_COMMAND_KEY_HINTS: Final[Mapping[str, str]] = dict.fromkeys(
    ("image", "digest", "entrypoint", "limits.cpus", "limits.pids", "limits.tmpfs_mb"),
    "This key applies only to containers; remove it or 'command'",
)


class ConnectorNetwork(StrEnum):
    """The network that a container is attached to."""

    NONE = "none"
    TARGETS = "targets"  # a network that the worker's operator created, never the host network


class Input(StrEnum):
    """How a tool receives its job."""

    ARGV = "argv"
    STDIN = "stdin"  # one line of JSON


class Output(StrEnum):
    """The format of a tool's standard output."""

    RECORDS = "records"
    NMAP_XML = "nmap-xml"


class Limits(StrictModel):
    """A connector's limits: resources per job, and total and concurrent jobs per batch."""

    memory_mb: int = Field(default=2_048, ge=8, le=65_536, description="Memory limit of each process.")
    timeout_s: float = Field(default=300.0, ge=1, le=14_400, description="Timeout of one job.")
    silence_s: float = Field(default=60.0, ge=1, le=14_400, description="Maximum time without output.")
    output_mb: int = Field(default=16, ge=1, le=256, description="Maximum size of the standard output.")
    parallelism: int = Field(default=2, ge=1, le=32, description="Concurrent jobs per batch.")
    max_batch: int = Field(default=6, ge=1, le=100, description="Jobs per batch.")

    @field_validator("max_batch")
    @classmethod
    def _check_duration(cls, jobs: int, info: ValidationInfo) -> int:
        if math.ceil(jobs / info.data.get("parallelism", jobs)) * info.data.get("timeout_s", 0) > MAX_BATCH_S:
            raise ValueError(
                f"A batch of jobs could take longer than the limit of {MAX_BATCH_S} s; lower max_batch or "
                "timeout_s, or raise parallelism"
            )
        return jobs


class ContainerLimits(Limits):
    """A connector's limits, including those that only a container can enforce."""

    memory_mb: int = Field(default=256, ge=8, le=65_536, description="Memory limit. Swap is disabled.")
    cpus: float = Field(default=1.0, ge=0.05, le=64)
    pids: int = Field(default=128, ge=1, le=4_096)
    tmpfs_mb: int = Field(default=16, ge=0, le=4_096, description="Size of /tmp, the only writable path.")


def _check_placeholder(argument: str, info: ValidationInfo) -> str:
    fans_out = info.data.get("fans_out", FanOut.WEB_SERVICES)
    has_address = info.data.get("network") is not ConnectorNetwork.NONE
    if error := placeholder_error(argument, fans_out, info.data.get("options"), has_address=has_address):
        raise ValueError(error)
    return argument


_Argument = Annotated[str, Field(min_length=1, max_length=1_000), AfterValidator(require_printable)]


class Manifest(StrictModel):
    """The part of a connector's manifest that does not depend on where the tool runs."""

    # Order matters: a validator finds only the valid fields above its own in `info.data`.
    slug: str = Field(pattern=r"^[a-z0-9][a-z0-9-]{1,63}$", description="The tool name that steps use.")
    name: Annotated[str, Field(min_length=1, max_length=100), AfterValidator(require_printable)]
    version: str = Field(pattern=r"^[A-Za-z0-9][A-Za-z0-9._+-]{0,49}$")
    category: Category = Field(strict=False, description="The kind of records that the tool produces.")
    fans_out: FanOut = Field(strict=False, description="A step creates one job for each of these.")
    services: list[Annotated[str, Field(pattern=r"^[a-z0-9][a-z0-9._-]{0,49}$")]] = Field(
        [], max_length=64, description="Only services with one of these protocols, such as ssh, get a job."
    )
    network: ConnectorNetwork = Field(strict=False)
    read_only: bool = Field(
        default=False, description="Whether the tool cannot change a target. If not, its steps are intrusive."
    )
    options: DeclaredOptions = Field(default_factory=dict)
    argv: list[Annotated[_Argument, AfterValidator(_check_placeholder)]] = Field([], max_length=64)
    ipv6: list[ShortArgument] = Field([], max_length=8, description="Replaces {ipv6} for IPv6 targets.")
    input: Input = Field(strict=False)
    output: Output = Field(strict=False)
    limits: Limits = Field(default_factory=Limits)

    @field_validator("services")
    @classmethod
    def _check_services(cls, services: list[str], info: ValidationInfo) -> list[str]:
        if services and info.data.get("fans_out") not in {FanOut.SERVICES, None}:
            raise ValueError("Remove 'services', or set 'fans_out' to 'services'")
        return [normalize_service(name) or name for name in services]

    @field_validator("output")
    @classmethod
    def _check_output(cls, output: Output, info: ValidationInfo) -> Output:
        if output is Output.NMAP_XML and (
            info.data.get("category") not in {Category.PORTS_SCANNER, None}
            or info.data.get("network") is ConnectorNetwork.NONE
            or "ports" not in info.data.get("options", ["ports"])
        ):
            raise ValueError(
                "If 'output' is 'nmap-xml', set 'category' to 'ports_scanner', set 'network' to 'targets', "
                "and declare an option named 'ports'"
            )
        return output

    @property
    @abstractmethod
    def program(self) -> list[str]:
        """The program and its fixed arguments."""

    @property
    @abstractmethod
    def toolset(self) -> str: ...

    @property
    def is_harmless(self) -> bool:
        """Whether the tool may run in a step that is not intrusive."""
        return self.read_only or self.network is ConnectorNetwork.NONE

    def tool(self) -> Tool:
        """Convert this manifest to a `Tool`, the definition that the server needs to schedule jobs."""
        return Tool(
            name=self.slug,
            category=self.category,
            fans_out=self.fans_out,
            runner=self.adapter(),
            lab=None,
            timeout_s=self.limits.timeout_s,
            parallelism=self.limits.parallelism,
            toolset=self.toolset,
            max_batch=self.limits.max_batch,
            large_max_batch=self.limits.max_batch,
            version=self.version,
            accepts=lambda spec, _config: not self.services or spec["service"] in self.services,
            web_context=("domain",) if self.fans_out in (FanOut.SERVICES, FanOut.WEB_SERVICES) else (),
        )

    def option_schema(self) -> Schema:
        """Return this tool's own options and their types. Options common to all tools are not included."""
        return {name: option_type(option) for name, option in self.options.items()}

    def adapter(self) -> Adapter:
        """Return the `Adapter` that builds this tool's command line and parses its output."""
        return Adapter(
            programs=(),
            schema=self.option_schema(),
            execution=PerJob((self._stage,)),
            silence_s=self.limits.silence_s,
            needs_address=self.network is ConnectorNetwork.TARGETS,
            address_space_bytes=None,
            skip_reason=self._skip_reason,
        )

    def as_json(self) -> dict[str, object]:
        """Return this manifest as the JSON that is stored, with defaults filled in.

        `read_manifest` parses it.
        """
        return self.model_dump(mode="json")

    def _skip_reason(self, _job: ToolJob, options: ToolOptions) -> str | None:
        # The server checks this when a run starts, but the manifest may have been replaced since.
        if self.is_harmless or options.is_intrusive:
            return None
        return f"The connector {self.slug} is not declared `read_only`, so it runs only with --intrusive."

    def _stage(
        self, job: ToolJob, options: ToolOptions, _context: ToolContext
    ) -> tuple[Command, OutputReader]:
        arguments = expand_arguments(self.argv, job, options, declared=self.options, ipv6=self.ipv6)
        values = {name: option_value(name, option, options) for name, option in self.options.items()}
        stdin = job_line(job, values, options) if self.input is Input.STDIN else b""
        command = Command((*self.program, *arguments), stdin)
        if self.output is Output.RECORDS:
            return command, RecordReader(job.job_id)
        return command, NmapXmlReader(job.address or job.host, str(values["ports"]))


class ImageManifest(Manifest):
    """The manifest of a connector that runs in a container."""

    image: str = Field(max_length=255, description="The image repository, without a tag or digest.")
    digest: str = Field(pattern=r"^sha256:[0-9a-f]{64}$", description="The image ID or repository digest.")
    entrypoint: list[_Argument] = Field(
        min_length=1, max_length=16, description="The program's absolute path and its fixed arguments."
    )
    limits: ContainerLimits = Field(default_factory=ContainerLimits)

    @field_validator("image")
    @classmethod
    def _check_image(cls, image: str) -> str:
        first, *rest = image.split("/")
        if not (_REGISTRY if rest else _IMAGE_PATH).fullmatch(first) or not all(
            map(_IMAGE_PATH.fullmatch, rest)
        ):
            raise ValueError(
                "Use a lower-case image repository name without a tag or digest, such as example/scanner"
            )
        return image

    @field_validator("network", mode="before")
    @classmethod
    def _reject_host_network(cls, network: object) -> object:
        if network == "host":
            raise ValueError(
                "Network 'host' is not allowed, because the container could reach services on the worker's "
                "machine; set 'network' to 'targets' instead"
            )
        return network

    @field_validator("entrypoint")
    @classmethod
    def _check_entrypoint(cls, arguments: list[str]) -> list[str]:
        if not _PROGRAM.fullmatch(arguments[0]):
            raise ValueError("The entrypoint must start with the absolute path of the program in the image")
        if any("{" in argument or "}" in argument for argument in arguments):
            raise ValueError("The entrypoint must not contain placeholders in braces; move them to 'argv'")
        return arguments

    @property
    def program(self) -> list[str]:
        return self.entrypoint

    @property
    def toolset(self) -> str:
        return Toolset.CONTAINER


class CommandManifest(Manifest):
    """The manifest of a connector that runs as a process on a scan worker's host.

    It takes effect only where the worker's operator has installed it.
    """

    command: list[_Argument] = Field(
        min_length=1,
        max_length=16,
        description="The program and its fixed arguments. ./ is the manifest's folder.",
    )

    @field_validator("command")
    @classmethod
    def _check_command(cls, arguments: list[str]) -> list[str]:
        if any("{" in argument or "}" in argument for argument in arguments):
            raise ValueError("The command must not contain placeholders in braces; move them to 'argv'")
        return arguments

    @field_validator("network", mode="before")
    @classmethod
    def _require_network(cls, network: object) -> object:
        # Otherwise the tool would count as harmless, and its targets' addresses would not be checked.
        if network != ConnectorNetwork.TARGETS:
            raise ValueError("A command cannot be cut off from the network; set 'network' to 'targets'")
        return network

    @property
    def program(self) -> list[str]:
        return self.command

    @property
    def toolset(self) -> str:
        """A toolset of its own, so that its jobs go only to the workers that have installed it."""
        return names.COMMAND_TOOLSET_PREFIX + self.slug

    def adapter(self) -> Adapter:
        return replace(super().adapter(), data_bytes=self.limits.memory_mb * 1024**2)


@dataclass(frozen=True, slots=True)
class Connector:
    """A registered connector: a scan tool that is described by a manifest.

    Scan definitions refer to a connector by the manifest's `slug`. Jobs refer to it by `tool_id`.
    """

    tool_id: str
    manifest: Manifest


def read_manifest(raw: object) -> ImageManifest | CommandManifest:
    """Validate and parse the manifest of a connector.

    Raises:
        Invalid: `connector.invalid`, with one entry in `fields` per error.
    """
    is_command = isinstance(raw, Mapping) and "command" in raw
    try:
        return CommandManifest.model_validate(raw) if is_command else ImageManifest.model_validate(raw)
    except ValidationError as error:
        invalid = to_invalid(
            error, "manifest", "connector.invalid", CommandManifest if is_command else ImageManifest
        )
    hints = _COMMAND_KEY_HINTS if is_command else _DOCKER_KEY_HINTS
    invalid.fields = {key: hints.get(key.lower(), text) for key, text in invalid.fields.items()}
    raise invalid


def load_manifest(source: bytes | str) -> Mapping[str, object]:
    """Parse a YAML or JSON manifest without validating it.

    Raises:
        Invalid: `connector.invalid` if the source is too large or malformed.
    """
    try:
        return load_document(source, "a manifest", MAX_SOURCE_BYTES)
    except DocumentError as error:
        fields = {"manifest": str(error)}
        raise Invalid(
            "The connector's manifest cannot be parsed as a YAML or JSON object.",
            code="connector.invalid",
            fields=fields,
        ) from error


def manifest_schema() -> str:
    """Return the JSON Schema of connector manifests, for editors.

    It omits the rules that span several fields.
    """
    schema = {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "$comment": "Generated by `runlane admin docs`. Do not edit.",
        **TypeAdapter(ImageManifest | CommandManifest).json_schema(),
    }
    return json.dumps(schema, indent=1, sort_keys=True, ensure_ascii=False) + "\n"
