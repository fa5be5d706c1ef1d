"""Process configuration from `RUNLANE_*` environment variables or secret files.

Each process calls `Settings.load()` once at startup. With `RUNLANE_SECRETS_DIR=/run/secrets`, the file
`/run/secrets/runlane_key_pepper` supplies `RUNLANE_KEY_PEPPER`.
"""

import os
import re
import ssl
from collections.abc import Iterable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Annotated, Self

from pydantic import (
    BeforeValidator,
    Field,
    SecretStr,
    ValidationError,
    ValidationInfo,
    field_validator,
    model_validator,
)
from pydantic_core import ErrorDetails
from pydantic_settings import (
    BaseSettings,
    InitSettingsSource,
    PydanticBaseSettingsSource,
    SettingsConfigDict,
    SettingsError,
)

from runlane.core import names
from runlane.core.config import (
    DispatchLimits,
    PublicEndpoints,
    StorageConfig,
    TemporalConfig,
)
from runlane.core.errors import Invalid
from runlane.core.redaction.scrub import Redaction
from runlane.core.setting_types import (
    BucketName,
    CaFile,
    GrpcAddress,
    HttpOrigin,
    HttpUrl,
    KeyPrefix,
    ProxyList,
    RedisUrl,
    Region,
    ToolsetList,
    checked,
)
from runlane.db.urls import parse_url
from runlane.knowledge.model import ModelConfig
from runlane.maintenance.model import Retention, SweepConfig
from runlane.work.kinds import (
    EXTRACTION_SLOTS,
    ITEM_TIMEOUT,
    MAX_ATTEMPTS,
    MAX_PREFETCH,
    AttemptLimits,
    ProcessLimits,
)
from runlane.work.states import AgingPolicy
from runlane_sdk.kinds import ATTEMPTS, PRIORITIES, TIMEOUTS
from runlane_sdk.rest import HANDLER_MARKER_ENV
from runlane_sdk.tls import CA_FILE_VARIABLE

_PREFIX = "RUNLANE_"

LAUNCH_VARIABLES = frozenset(
    {"RUNLANE_SECRETS_DIR", "RUNLANE_ATTEMPT", "RUNLANE_API_KEY", "RUNLANE_PROFILE"}
    | {"RUNLANE_PG_BIN", "RUNLANE_VALKEY_BIN", "RUNLANE_TEMPORAL_BIN"}
    | {"RUNLANE_SERVER_DISTRIBUTOR", "RUNLANE_TAG", HANDLER_MARKER_ENV}
    | {f"RUNLANE_POSTGRES_{role}_PASSWORD" for role in ("OWNER", "API", "SYSTEM", "BACKUP")}
)
"""Variables that the embedded stack, the launcher, the CLI, Compose or psql read; they are not settings."""


ALIASES = {
    "work_max_attempts": "PIPELINE_WORK_TRANSIENT_RETRY_MAX_ATTEMPTS",
    "work_item_timeout_s": "PIPELINE_WORK_ITEM_TIMEOUT_SECS",
}
"""Fallback variables, by setting name, read when the `RUNLANE_*` variable is unset.
Source: work queue specification, "Retry with Exponential Backoff"."""


DIRECT_URL_REQUIRED = (
    "RUNLANE_DATABASE_SYSTEM_URL leads to a connection pooler, through which notifications would be lost. "
    "Set RUNLANE_DATABASE_DIRECT_URL to a URL of the same role at PostgreSQL itself or in session mode."
)


DatabaseUrl = Annotated[str, checked(parse_url)]


def _none_if_empty(value: object) -> object:
    return None if value == "" else value


class Settings(BaseSettings):
    """Settings of all Runlane processes. `.env.example` is generated from the field descriptions."""

    model_config = SettingsConfigDict(env_prefix=_PREFIX, frozen=True, extra="ignore", allow_inf_nan=False)

    # Backing services
    ca_file: CaFile = Field(
        "", description="PEM file of certificate authorities that all clients trust besides the system's."
    )
    database_url: DatabaseUrl = Field(
        "", description="PostgreSQL URL of the owner role. Used only for migrations."
    )
    database_api_url: DatabaseUrl = Field(
        "", description="PostgreSQL URL of the tenant-scoped role runlane_api."
    )
    database_system_url: DatabaseUrl = Field(
        "", description="PostgreSQL URL of the cross-tenant role runlane_system."
    )
    database_direct_url: DatabaseUrl = Field(
        "",
        description="PostgreSQL URL of runlane_system for connections that listen or keep session settings. "
        "Required if the system URL leads to a pooler such as PgBouncer; otherwise it defaults to that URL.",
    )
    database_api_pool_size: int = Field(
        10, ge=2, le=500, description="Maximum connections in each of the two pools of an API process."
    )
    database_worker_pool_size: int = Field(
        8, ge=3, le=500, description="Maximum connections in each pool of a core, result or queue worker."
    )
    redis_url: RedisUrl = Field(
        "", description="URL of the Redis or Valkey server that carries the event bus."
    )
    s3_endpoint: HttpOrigin = Field("", description="S3 URL that the server processes use.")
    s3_public_url: HttpOrigin = Field(
        "",
        description="S3 URL that scan workers use. Defaults to the S3 endpoint. On a scan worker, it "
        "overrides the API's value.",
    )
    s3_access_key: SecretStr = Field(
        SecretStr(""),
        description="S3 access key. If empty, the AWS role or credentials of the process are used.",
    )
    s3_secret_key: SecretStr = Field(SecretStr(""), description="S3 secret key.")
    s3_region: Region = Field("us-east-1", description="S3 region.")
    s3_results_bucket: BucketName = Field(
        names.RESULTS_BUCKET, min_length=1, description="Bucket of staged results."
    )
    s3_screenshots_bucket: BucketName = Field(
        names.SCREENSHOTS_BUCKET, min_length=1, description="Bucket of screenshots."
    )
    s3_audit_bucket: BucketName = Field(
        names.AUDIT_BUCKET, min_length=1, description="Bucket of archived audit events."
    )
    s3_prefix: KeyPrefix = Field(
        "", description="Prefix of all object keys, which allows sharing buckets with other installations."
    )
    temporal_address: GrpcAddress = Field(
        "", description="Address of the Temporal frontend: host:port, or https://host:port for TLS."
    )
    temporal_namespace: str = Field(names.TEMPORAL_NAMESPACE, min_length=1, description="Temporal namespace.")
    temporal_api_key: SecretStr = Field(SecretStr(""), description="API key or bearer token for Temporal.")
    temporal_tls: Annotated[bool | None, BeforeValidator(_none_if_empty)] = Field(
        None,
        description="Whether to connect to Temporal with TLS. Defaults to true if an API key, a client "
        "certificate or a server name is set.",
    )
    temporal_tls_cert_file: str = Field("", description="PEM client certificate for mutual TLS to Temporal.")
    temporal_tls_key_file: str = Field("", description="Unencrypted PEM private key of that certificate.")
    temporal_tls_server_name: str = Field(
        "", description="Name in Temporal's certificate, if it differs from the host in its address."
    )
    temporal_ui_url: HttpUrl = Field(
        "", description="URL of the Temporal Web UI. Only displayed to operators."
    )

    # API and gateway
    gateway_public_address: GrpcAddress = Field(
        "",
        description="Gateway address that scan workers connect to: host:port, or https://host:port behind "
        "TLS. Defaults to the listen address. On a scan worker, it overrides the API's value.",
    )
    public_ca_file: CaFile = Field(
        "",
        description="PEM file of the authority behind the public addresses, which worker invitations carry. "
        "Defaults to the CA file.",
    )
    gateway_host: str = Field("127.0.0.1", description="Address that the gateway listens on.")
    gateway_port: int = Field(7243, ge=1, le=65535, description="Port that the gateway listens on.")
    api_url: HttpUrl = Field("", description="API URL that workers and the CLI connect to.")
    api_host: str = Field("127.0.0.1", description="Address that the API listens on.")
    api_port: int = Field(8300, ge=1, le=65535, description="Port that the API listens on.")
    max_inline_result_bytes: int = Field(
        65_536,
        ge=0,
        le=1_000_000,
        description="Staged results smaller than this are stored in PostgreSQL. 0 stores all of them in S3.",
    )
    body_limit_bytes: int = Field(1_048_576, ge=1024, description="Maximum size of a request body, in bytes.")
    max_workers_per_workspace: int = Field(
        50,
        ge=1,
        description="Scan workers that a workspace may enroll, not counting those offline for an hour.",
    )
    max_tails_per_workspace: int = Field(
        25, ge=1, le=100, description="Maximum live log tails per workspace, out of 100 per API process."
    )
    api_requests_per_minute: int = Field(
        30_000, ge=0, description="Requests per minute for each API key or member. 0 disables the limit."
    )
    api_worker_requests_per_minute: int = Field(
        120_000, ge=0, description="Requests per minute for each scan worker. 0 disables the limit."
    )
    api_sign_ins_per_minute: int = Field(
        120, ge=0, description="Sign-in requests per minute for each client address. 0 disables the limit."
    )
    api_auth_failures_per_minute: int = Field(
        600,
        ge=0,
        description="Failed authentications per minute for each client address. 0 disables the limit.",
    )
    api_trusted_proxies: ProxyList = Field(
        "127.0.0.1,::1",
        description="Comma-separated addresses or CIDRs of proxies that may set X-Forwarded-For.",
    )

    # Console
    public_url: str = Field(
        "",
        pattern=r"^(https?://[^/?#\s]+/?)?$",
        description="URL at which browsers and invited scan workers reach the API, without a path. Must use "
        "HTTPS unless it is on loopback. Defaults to the API URL.",
    )
    session_idle_minutes: int = Field(
        60, ge=5, le=43_200, description="Minutes of inactivity after which a console session ends."
    )
    session_max_hours: int = Field(
        12, ge=1, le=720, description="Maximum age of a console session, in hours."
    )
    oidc_issuer: str = Field(
        "",
        pattern=r"^((https://[^/?#\s]+|http://(localhost|127\.0\.0\.1)(:\d+)?)(/[^?#\s]*)?)?$",
        description="Issuer URL of an OpenID Connect provider, which enables single sign-on. Must use HTTPS "
        "unless it is on loopback.",
    )
    oidc_client_id: str = Field("", description="Client ID at the OpenID Connect provider.")
    oidc_client_secret: SecretStr = Field(
        SecretStr(""), description="Client secret. Empty for a public client."
    )

    # Secrets and local state
    state_dir: Path = Field(
        Path(".runlane"),
        description="Directory for embedded server data and for workers' credentials and locks.",
    )
    key_pepper: SecretStr = Field(
        SecretStr(""), description="Secret for hashing API keys and worker tokens. At least 32 characters."
    )
    secret_keys: SecretStr = Field(
        SecretStr(""),
        description="Keys that encrypt stored secrets, newest first, separated by commas or spaces. At "
        "least 32 characters each.",
    )

    # Scan workers
    worker_invitation: SecretStr = Field(
        SecretStr(""),
        description="Token from `runlane worker invite`. It replaces the API URL and the enrollment key.",
    )
    worker_enrollment_key: SecretStr = Field(
        SecretStr(""),
        description="API key with the worker:join permission, used when a scan worker first starts.",
    )
    worker_name: str = Field("", description="Name of this scan worker. Defaults to the host name.")
    worker_max_replicas: int = Field(
        1,
        ge=1,
        le=1000,
        description="Scan workers that may share a state directory. The second is named NAME-2, and so on.",
    )
    worker_toolsets: ToolsetList = Field(
        "",
        description="Toolsets of this scan worker and their concurrent batches, such as probe=8,nmap=2. "
        "Defaults to all, with the slots in the list of built-in tools; `probe` gets 8 per CPU, from 8 to "
        "64. A toolset is skipped if its programs are not on PATH; `container` is skipped if no image is "
        "allowed. `command` stands for each connector in RUNLANE_CONNECTOR_DIR.",
    )
    connector_dir: str = Field(
        "",
        description="Folder of the connectors that this scan worker runs as local commands, with a "
        "manifest.yaml in it or in each subfolder. They run as the worker's user.",
    )
    template_update_hours: float = Field(
        24.0,
        ge=0,
        description="Hours between a scan worker's updates of nuclei's templates. With 0 it downloads none.",
    )
    worker_heartbeat_timeout_s: float = Field(
        30.0, gt=0, description="Seconds without a heartbeat before a batch is considered lost."
    )
    worker_reconnect_grace_s: float = Field(
        2.0, ge=0, description="Seconds that a scan worker has to reconnect its control stream."
    )
    worker_drain_timeout_s: float = Field(
        0.0, ge=0, description="Seconds that a stopping scan worker waits before releasing unfinished jobs."
    )
    worker_credential_rotation_days: int = Field(
        30, ge=0, description="Age in days at which worker credentials rotate. 0 rotates only on request."
    )
    worker_poll_timeout_s: float = Field(
        60.0,
        gt=0,
        description="Seconds that a scan worker may leave eligible work waiting before it must restart "
        "polling. After twice this time it is considered lost.",
    )

    # Connector containers
    container_allowed_images: str = Field(
        "",
        description="Image digests that connectors may run on this host: a comma-separated list, or @file "
        "with one per line. Empty disables container mode.",
    )
    container_engine_url: str = Field(
        "",
        description="Container engine URL (unix:// or tcp://). Defaults to DOCKER_HOST, then to the "
        "standard Docker socket.",
    )
    max_containers: int = Field(4, ge=1, le=256, description="Maximum concurrent containers on this host.")
    container_network: str = Field(
        "bridge",
        pattern="^[A-Za-z0-9][A-Za-z0-9_.-]*$",
        description="Container network for connectors that contact targets. The host network is not allowed.",
    )
    container_pull_images: bool = Field(False, description="Whether to pull allowed images that are missing.")

    # Job dispatch
    enable_noop_tool: bool = Field(
        False,
        description="Whether runs may use noop, a tool for tests that can hang or flood a scan worker. "
        "`runlane admin migrate` and `runlane up` apply it to the whole installation.",
    )
    dispatch_max_in_flight: int = Field(
        64,
        ge=1,
        le=200,
        description="Maximum batches in flight per step. Beyond 16, a step gets only as many as its workers "
        "have slots.",
    )
    dispatch_max_per_workflow: int = Field(
        200, ge=1, le=1000, description="Maximum batches that one workflow dispatches, including retries."
    )
    dispatch_min_batch_size: int = Field(
        1, ge=1, le=100, description="Minimum jobs per batch when enough are due. Raise it for throughput."
    )
    dispatch_max_batch_size: int = Field(
        100,
        ge=1,
        le=100,
        description="Maximum jobs per batch. It overrides any minimum, and a tool's own limit may be lower. "
        "Lower it to run fewer jobs at once in each worker slot.",
    )
    max_open_shards: int = Field(4, ge=1, le=50, description="Maximum concurrent shards per step.")

    # Event bus and integrations
    outbound_allowed_networks: str = Field(
        "",
        description="Non-public networks for integrations and advisory URLs, also over plain HTTP. CIDR "
        "ranges separated by commas or spaces.",
    )
    outbound_proxy_hosts: str = Field(
        "",
        description="Comma-separated domains, with their subdomains, that integrations and downloads pass to "
        "HTTPS_PROXY by name. Their addresses are not checked, so list only domains that you trust.",
    )
    outbound_ca_file: CaFile = Field(
        "", description="File of additional CA certificates that integrations trust."
    )
    stream_max_length: int = Field(100_000, ge=100, description="Number of entries kept on the event stream.")

    # Work queue
    work_max_attempts: int = Field(
        MAX_ATTEMPTS,
        ge=ATTEMPTS[0],
        le=ATTEMPTS[-1],
        description="Transient failures after which a work item fails, unless its kind sets a limit. Falls "
        f"back to {ALIASES['work_max_attempts']}.",
    )
    work_item_timeout_s: float = Field(
        ITEM_TIMEOUT.total_seconds(),
        ge=TIMEOUTS[0].total_seconds(),
        le=TIMEOUTS[-1].total_seconds(),
        description="Seconds that an attempt may run before the work item fails permanently, unless its "
        f"kind sets a timeout. Falls back to {ALIASES['work_item_timeout_s']}.",
    )
    work_slots: int = Field(
        8, ge=1, le=256, description="Concurrent work items per queue worker, each in its own process."
    )
    work_max_prefetch: int = Field(
        MAX_PREFETCH,
        ge=0,
        le=1_000,
        description="Claimed work items that may wait for a slot while handlers are quick. 0 disables this.",
    )
    work_extraction_slots: Annotated[int | None, BeforeValidator(_none_if_empty)] = Field(
        None,
        ge=0,
        le=255,
        description="Work slots reserved for extraction, which may also use the others. Defaults to "
        f"{EXTRACTION_SLOTS}, or fewer if that would leave no general slot.",
    )
    work_memory_limit_mb: int = Field(
        ProcessLimits().memory_limit_mb,
        ge=0,
        description="MiB that a handler process may allocate. 0 disables the limit.",
    )
    work_recycle_memory_mb: int = Field(
        ProcessLimits().recycle_memory_mb,
        ge=1,
        description="MiB of growth since its imports after which a handler process is replaced.",
    )
    work_recycle_items: int = Field(
        ProcessLimits().recycle_items, ge=1, description="Items after which a handler process is replaced."
    )
    work_idle_timeout_s: float = Field(
        ProcessLimits().idle_s, ge=0, description="Seconds after which an idle handler process ends."
    )
    work_import_timeout_s: float = Field(
        ProcessLimits().import_timeout_s,
        gt=0,
        description="Seconds that a handler process may take to start and import the application.",
    )
    work_apps: str = Field("", description="Comma-separated modules with an application's tasks.")
    work_app_name: str = Field(
        "",
        description="Application that owns those tasks. Defaults to the project's name in pyproject.toml, "
        "or else to one that is derived from the directory's path.",
    )
    work_queues: str = Field(
        "", description="Comma-separated queues that a queue worker serves. Empty for all."
    )
    work_reload: bool = Field(False, description="Reload the tasks when their files change. For development.")
    work_app_dir: Path = Field(Path(), description="Directory from which those modules are imported and run.")
    work_python: str = Field(
        "", description="Interpreter for those modules. Defaults to the directory's .venv, or else Runlane's."
    )
    work_drain_timeout_s: float = Field(
        30.0,
        ge=0,
        le=86_400,
        description="Seconds that a stopping queue worker waits before releasing unfinished items.",
    )
    work_aging_interval_s: int = Field(
        0,
        ge=0,
        le=2_592_000,
        description="A due work item gains one priority level each time it has waited this many seconds. 0 "
        "disables aging.",
    )
    work_aging_max_priority: int = Field(
        AgingPolicy().ceiling,
        ge=PRIORITIES[0],
        le=PRIORITIES[-1],
        description="Highest priority that a work item can reach through aging.",
    )

    # Advisory pipeline
    llm_url: str = Field(
        "",
        pattern=r"^(https?://[^\s@]+)?$",
        description="Base URL of an OpenAI-compatible API, such as http://127.0.0.1:8080/v1. It receives "
        "sentences from ingested documents. Empty disables the model.",
    )
    llm_model: str = Field("default", min_length=1, description="Name of the model to request.")
    llm_api_key: SecretStr = Field(SecretStr(""), description="Bearer token for the model's API.")
    llm_daily_tokens: int = Field(
        1_000_000, ge=0, le=2_000_000_000, description="Model tokens that each workspace may use per UTC day."
    )
    llm_timeout_s: float = Field(120.0, gt=0, le=1_800, description="Seconds to wait for a model's answer.")

    # Retention
    inventory_stale_days: int = Field(
        30, ge=1, le=36_500, description="Days after which unconfirmed inventory entries are marked stale."
    )
    inventory_unreachable_days: int = Field(
        30, ge=1, le=36_500, description="Days after which an unreachable finding is closed."
    )
    retention_work_days: int = Field(7, ge=1, description="Days before finished work items are archived.")
    retention_jobs_days: int = Field(
        180, ge=1, description="Days to keep finished jobs with their attempts and error logs."
    )
    retention_routine_jobs_days: int = Field(
        7,
        ge=0,
        le=36_500,
        description="Days before completed scan jobs that found nothing new are reduced to counts.",
    )
    retention_results_days: int = Field(30, ge=1, description="Days to keep unreferenced staged results.")
    retention_audit_days: int = Field(
        90, ge=90, description="Days before audit events move to the audit bucket."
    )
    retention_commands_days: int = Field(7, ge=1, description="Days to keep commands relayed to Temporal.")
    retention_notifications_days: int = Field(
        30, ge=1, description="Days to keep notifications, read or not."
    )
    retention_statistics_days: int = Field(800, ge=31, description="Days to keep daily statistics.")
    retention_deliveries_days: int = Field(30, ge=1, description="Days to keep finished deliveries.")

    # Monitoring
    metrics_host: str = Field("127.0.0.1", description="Address of this process's metrics port.")
    metrics_port: int = Field(
        0,
        ge=0,
        le=65535,
        description="Port on which this process serves /metrics, /healthz and /readyz without "
        "authentication. 0 disables it. `runlane up` uses this port and the next six.",
    )

    # Logging and redaction
    redaction: Redaction = Field(
        Redaction.PRECISE,
        description="Credential redaction in events, errors and logs: precise or strict. Strict also "
        "removes hashes and every field whose name contains a credential-like word.",
    )
    log_format: str = Field("console", pattern="^(console|json)$", description="Log format: console or json.")
    log_level: str = Field(
        "info",
        pattern="^(debug|info|warning|error)$",
        description="Log level: debug, info, warning or error.",
    )

    @field_validator("oidc_client_id")
    @classmethod
    def _check_oidc_client(cls, value: str, info: ValidationInfo) -> str:
        if bool(value) != bool(info.data.get("oidc_issuer", value)):
            raise ValueError("Set both RUNLANE_OIDC_ISSUER and RUNLANE_OIDC_CLIENT_ID, or neither.")
        return value

    @model_validator(mode="after")
    def _check_storage(self) -> Self:
        if bool(self.s3_access_key) != bool(self.s3_secret_key):
            raise ValueError("Set both RUNLANE_S3_ACCESS_KEY and RUNLANE_S3_SECRET_KEY, or neither.")
        buckets = list(self.storage.buckets.values())
        if len(set(buckets)) < len(buckets) and not self.s3_prefix:
            raise ValueError(
                "Several RUNLANE_S3_*_BUCKET variables name the same bucket. Set RUNLANE_S3_PREFIX to share "
                "a bucket, or give each variable a different bucket."
            )
        return self

    @model_validator(mode="after")
    def _check_temporal_tls(self) -> Self:
        config = self.temporal
        if not (config.api_key.isascii() and config.api_key.isprintable()):
            raise ValueError("RUNLANE_TEMPORAL_API_KEY must be one line of ASCII text.")
        if self.temporal_tls is False and (config.uses_tls or config.cert_file):
            raise ValueError(
                "RUNLANE_TEMPORAL_TLS is false, but an https:// address or a client certificate requires "
                "TLS. Unset RUNLANE_TEMPORAL_TLS."
            )
        if config.cert_file or config.key_file:
            try:
                ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_cert_chain(config.cert_file, config.key_file, "")
            except OSError as error:
                raise ValueError(
                    f"Cannot load the client certificate for Temporal: {error.strerror}. Set "
                    "RUNLANE_TEMPORAL_TLS_CERT_FILE to a PEM certificate file and "
                    "RUNLANE_TEMPORAL_TLS_KEY_FILE to its unencrypted key file."
                ) from None
        return self

    @classmethod
    def load(cls) -> Self:
        """Read the environment and, if `RUNLANE_SECRETS_DIR` is set, the files in that directory.

        Raises:
            Invalid: `settings.invalid`, with one line for each bad setting.
        """
        folder = os.environ.get("RUNLANE_SECRETS_DIR") or None
        try:
            settings = cls(_secrets_dir=folder)  # type: ignore[call-arg]  # a keyword of BaseSettings
        except ValidationError as error:
            raise invalid_settings(map(_describe_error, error.errors())) from None
        except SettingsError as error:
            problem = f"RUNLANE_SECRETS_DIR is not usable ({error}). Use a directory of readable text files."
            raise invalid_settings([problem]) from None
        if settings.ca_file:
            os.environ[CA_FILE_VARIABLE] = settings.ca_file  # Clients read it from there.
        return settings

    @classmethod
    def settings_customise_sources(
        cls,
        settings_cls: type[BaseSettings],
        init_settings: PydanticBaseSettingsSource,
        env_settings: PydanticBaseSettingsSource,
        dotenv_settings: PydanticBaseSettingsSource,
        file_secret_settings: PydanticBaseSettingsSource,
    ) -> tuple[PydanticBaseSettingsSource, ...]:
        """Order the sources of settings, highest precedence first.

        The order is constructor arguments, `RUNLANE_*` variables, secret files, and the alternative variable
        names in `ALIASES`.
        """
        aliased = {name: os.environ[alias] for name, alias in ALIASES.items() if os.environ.get(alias)}
        return init_settings, env_settings, file_secret_settings, InitSettingsSource(settings_cls, aliased)

    @property
    def session_database_url(self) -> str:
        """The database URL for connections that use session features, such as LISTEN.

        This is `database_direct_url`, which bypasses any connection pooler, or else `database_system_url`.
        """
        return self.database_direct_url or self.database_system_url

    @property
    def temporal(self) -> TemporalConfig:
        api_key = self.temporal_api_key.get_secret_value().strip()
        implies_tls = bool(api_key or self.temporal_tls_cert_file or self.temporal_tls_server_name)
        return TemporalConfig(
            self.temporal_address,
            self.temporal_namespace,
            api_key,
            tls=implies_tls if self.temporal_tls is None else self.temporal_tls,
            server_name=self.temporal_tls_server_name,
            cert_file=self.temporal_tls_cert_file,
            key_file=self.temporal_tls_key_file,
        )

    @property
    def dispatch_limits(self) -> DispatchLimits:
        return DispatchLimits(
            window=self.dispatch_max_in_flight,
            budget=self.dispatch_max_per_workflow,
            open_shards=self.max_open_shards,
            min_batch_size=self.dispatch_min_batch_size,
            max_batch_size=self.dispatch_max_batch_size,
        )

    @property
    def work_limits(self) -> AttemptLimits:
        """The default attempt limit and timeout for items in the work queue.

        Each kind of work item can override them.
        """
        return AttemptLimits(self.work_max_attempts, timedelta(seconds=self.work_item_timeout_s))

    @property
    def work_process_limits(self) -> ProcessLimits:
        return ProcessLimits(
            self.work_memory_limit_mb,
            self.work_recycle_memory_mb,
            self.work_recycle_items,
            self.work_idle_timeout_s,
            self.work_import_timeout_s,
        )

    @property
    def browser_url(self) -> str:
        """URL at which browsers reach the API, without a trailing slash."""
        return (self.public_url or self.api_url or f"http://127.0.0.1:{self.api_port}").rstrip("/")

    @property
    def llm(self) -> ModelConfig | None:
        """The connection settings of the language model, or None if none is configured."""
        if not self.llm_url:
            return None
        key = self.llm_api_key.get_secret_value().strip()
        return ModelConfig(self.llm_url, self.llm_model, key, self.llm_daily_tokens, self.llm_timeout_s)

    @property
    def gateway_address(self) -> str:
        """The address of the gateway that scan workers connect to."""
        return self.gateway_public_address or f"{self.gateway_host}:{self.gateway_port}"

    @property
    def public_endpoints(self) -> PublicEndpoints:
        uploads, ca_file = self.s3_public_url or self.s3_endpoint, self.public_ca_file or self.ca_file
        return PublicEndpoints(self.browser_url, self.gateway_address, uploads, ca_file)

    @property
    def engine_url(self) -> str:
        """Container engine URL, with defaults applied."""
        return self.container_engine_url or os.environ.get("DOCKER_HOST") or "unix:///var/run/docker.sock"

    @property
    def sweep_config(self) -> SweepConfig:
        """The settings for sweeps, such as how long data is kept before it is deleted."""
        return SweepConfig(
            self.retention,
            self.worker_poll_timeout_s,
            AgingPolicy(self.work_aging_interval_s, self.work_aging_max_priority),
        )

    @property
    def retention(self) -> Retention:
        return Retention(
            jobs_days=self.retention_jobs_days,
            routine_jobs_days=self.retention_routine_jobs_days,
            results_days=self.retention_results_days,
            audit_days=self.retention_audit_days,
            commands_days=self.retention_commands_days,
            deliveries_days=self.retention_deliveries_days,
            notifications_days=self.retention_notifications_days,
            statistics_days=self.retention_statistics_days,
            stale_days=self.inventory_stale_days,
            unreachable_days=self.inventory_unreachable_days,
            work_days=self.retention_work_days,
        )

    @property
    def storage(self) -> StorageConfig:
        return StorageConfig(
            endpoint=self.s3_endpoint,
            access_key=self.s3_access_key.get_secret_value(),
            secret_key=self.s3_secret_key.get_secret_value(),
            region=self.s3_region,
            public_url=self.s3_public_url,
            buckets={
                names.RESULTS_BUCKET: self.s3_results_bucket,
                names.SCREENSHOTS_BUCKET: self.s3_screenshots_bucket,
                names.AUDIT_BUCKET: self.s3_audit_bucket,
            },
            prefix=self.s3_prefix.rstrip("/"),
        )

    @property
    def platform_urls(self) -> tuple[str, ...]:
        """The addresses of Runlane's own servers, such as its database. Integrations must not call them."""
        return (
            *(self.database_url, self.database_api_url, self.database_system_url, self.redis_url),
            *(self.s3_endpoint, self.temporal_address, self.api_url, f"{self.api_host}:{self.api_port}"),
            *(self.database_direct_url, f"{self.gateway_host}:{self.gateway_port}"),
        )

    @property
    def secret_key_texts(self) -> list[str]:
        """The keys that encrypt stored secrets, as strings, newest first."""
        return self.secret_keys.get_secret_value().replace(",", " ").split()

    @property
    def worker_slots(self) -> dict[str, int]:
        """The number of concurrent batches per toolset, parsed from `worker_toolsets`."""
        pairs = (part.partition("=") for part in self.worker_toolsets.split(",") if part.strip())
        return {name.strip(): int(slots or "1") for name, _, slots in pairs}


def variable(name: str) -> str:
    """Return the name of the environment variable that sets the `Settings` field `name`."""
    return _PREFIX + name.upper()


def invalid_settings(problems: Iterable[str]) -> Invalid:
    """Build the `settings.invalid` error that stops a process at startup.

    Each string in `problems` should name an invalid environment variable and say how to fix it.
    """
    return Invalid("\n".join(problems), code="settings.invalid")


def _describe_error(error: ErrorDetails) -> str:
    message = error["msg"].removeprefix("Value error, ").rstrip(".") + "."
    if not error["loc"]:
        return message
    name = str(error["loc"][0])
    if error["type"] != "value_error":  # pydantic's own messages give no remedy.
        description = str(Settings.model_fields[name].description)
        message = description if error["type"] == "string_pattern_mismatch" else f"{message} {description}"
    # URLs can contain passwords, and a key may have been given in place of its path.
    is_shown = not name.endswith("_url") and re.fullmatch(r"[\w./:,= -]{1,80}", str(error["input"]))
    shown = f" ({error['input']!r})" if is_shown else ""
    return f"{variable(name)} is invalid{shown}. {message}"


def unknown_variables(environment: dict[str, str] | None = None) -> list[str]:
    """Return the `RUNLANE_*` variables that match no setting, which usually indicates a typo."""
    known = set(map(variable, Settings.model_fields)) | LAUNCH_VARIABLES
    variables = environment if environment is not None else dict(os.environ)
    return sorted(name for name in variables if name.startswith(_PREFIX) and name not in known)


def alias_conflicts(settings: Settings, environment: dict[str, str] | None = None) -> list[str]:
    """Return a warning for each setting that has conflicting values under two environment variable names.

    Some `RUNLANE_*` variables have an alternative name, listed in `ALIASES`. If both are set, the `RUNLANE_*`
    variable wins.
    """
    variables = environment if environment is not None else dict(os.environ)
    return [
        f"{alias}={variables[alias]} is ignored because {_PREFIX}{name.upper()}={getattr(settings, name):g} "
        "takes precedence. Unset one of them."
        for name, alias in ALIASES.items()
        if variables.get(alias) and not _equals_number(variables[alias], getattr(settings, name))
    ]


def _equals_number(text: str, number: float) -> bool:
    try:
        return float(text) == number
    except ValueError:
        return False


def example_environment() -> str:
    """Render `.env.example` from the field descriptions and defaults."""
    lines = ["# Generated from runlane/settings.py by `runlane admin docs`. Do not edit.", ""]
    for name, default, description in _describe_settings():
        lines += [f"# {description}", f"#{name}={default}", ""]
    return "\n".join(lines)


def render_settings() -> str:
    """Render the settings reference as Markdown."""
    parts = [
        "<!-- Generated from runlane/settings.py by `runlane admin docs`. Do not edit. -->\n# Settings",
        "Each setting is an environment variable. The deployment guide explains how to\n"
        "[change them](../operations/deployment.md#changing-settings), and lists\n"
        "[a few other variables](../operations/deployment.md#settings).",
    ]
    for name, default, description in sorted(_describe_settings()):
        parts += [f"## `{name}`", f"{description} Default: `{default}`." if default else description]
    return "\n\n".join(parts) + "\n"


def _describe_settings() -> Iterator[tuple[str, str, str]]:
    for name, field in Settings.model_fields.items():
        is_hidden = field.default is None or isinstance(field.default, SecretStr)
        yield variable(name), "" if is_hidden else str(field.default), field.description or ""
