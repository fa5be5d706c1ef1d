"""Validation of integrations' configurations and secrets. Errors never include the submitted values."""

from collections.abc import Mapping
from typing import Annotated

from pydantic import AfterValidator, BaseModel, ConfigDict, StringConstraints, ValidationError, ValidationInfo

from runlane.alerts.integrations.transports.transport import Endpoint
from runlane.clients.egress_policy import DeliveryRejected, EgressPolicy
from runlane.core.errors import Invalid
from runlane_sdk._values.validation import field_errors


class TransportConfig(BaseModel):
    """The base class of the pydantic models for an integration's configuration and secrets."""

    model_config = ConfigDict(frozen=True, extra="forbid", hide_input_in_errors=True)


def _check_egress(url: str, info: ValidationInfo) -> str:
    if isinstance(info.context, EgressPolicy):
        info.context.validate_url(url)
    return url


def _normalize_base_url(url: str) -> str:
    if "?" in url:
        raise ValueError("A base URL must not have a query string (the part from '?').")
    return url.rstrip("/")


EndpointUrl = Annotated[str, AfterValidator(_check_egress)]
BaseUrl = Annotated[EndpointUrl, AfterValidator(_normalize_base_url)]

Credential = Annotated[str, StringConstraints(pattern=r"^[!-~]+$", max_length=1_024)]
"""A token that is safe in an HTTP header: printable ASCII without spaces."""


class BaseTransport[ConfigT: BaseModel, SecretsT: BaseModel]:
    """The base class of transports.

    It validates the integration's settings. A subclass sets `config_model` and `secrets_model`, and
    implements `send`.
    """

    config_model: type[ConfigT]
    secrets_model: type[SecretsT]

    def __init__(self, policy: EgressPolicy) -> None:
        self._policy = policy

    def validate(self, config: Mapping[str, object], secrets: Mapping[str, str] | None) -> None:
        errors: dict[str, str] = {}
        for path, model, values in (
            ("config", self.config_model, config),
            ("secrets", self.secrets_model, secrets),
        ):
            try:
                if values is not None:
                    model.model_validate(dict(values), context=self._policy)
            except ValidationError as error:
                errors |= field_errors(error, path, show_values=False, model=model)
        for name in config.keys() & self.secrets_model.model_fields:
            errors[f"config.{name}"] = "This is a secret. Give it with the secrets (--secrets FILE)"
        if errors:
            detail = f"The integration has invalid settings: {', '.join(sorted(errors))}."
            raise Invalid(detail, code="integration.config", fields=errors)

    def parse_settings(self, endpoint: Endpoint) -> tuple[ConfigT, SecretsT]:
        """Validate an integration's stored settings and return them as `(configuration, secrets)`.

        Raises `DeliveryRejected` if the settings are no longer valid, for example because their URL has since
        been forbidden.
        """
        try:
            return (
                self.config_model.model_validate(dict(endpoint.config), context=self._policy),
                self.secrets_model.model_validate(dict(endpoint.secrets), context=self._policy),
            )
        except ValidationError as error:
            errors = field_errors(error, "", show_values=False)
        # Raised outside the handler, because the validation error holds the secret values.
        details = "; ".join(f"{path}: {message}" for path, message in errors.items())
        raise DeliveryRejected(
            f"The integration's settings are no longer valid. Correct these settings: {details}"
        )
