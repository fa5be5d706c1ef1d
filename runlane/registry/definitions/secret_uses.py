"""Where the scan steps of a definition send their secrets."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, cast

from runlane.registry.definitions.model import Definition, StepDefinition
from runlane.scanning.tools.login_sites import LoginSites, list_credential_headers
from runlane.workspaces.secret_bindings import SecretUse
from runlane_sdk._engine.secret_refs import find_secret_names


def list_uses(definition: Definition) -> set[SecretUse]:
    """Return the uses that the steps name. A scope adds more, when `add_login_sites` writes its hosts in."""
    steps = definition.scan_steps
    # A resolver decides which server a host is. A rescan gives one step's resolver to all.
    resolvers = {f"resolver {step.config['resolver']}" for step in steps if step.config.get("resolver")}
    logins = [step.config for step in steps if not step.connector and list_credential_headers(step.config)]
    start_urls = [url for options in logins for url in cast("list[str]", options.get("start_urls") or ())]
    return {
        SecretUse(secret, destination)
        for step in steps
        for value, destination in _list_routes(step, start_urls, resolvers)
        for secret in find_secret_names(value)
    }


def _list_routes(
    step: StepDefinition, start_urls: Sequence[str], resolvers: set[str]
) -> Iterator[tuple[object, str]]:
    """Yield each part of a step's options with each destination that it goes to."""
    options: dict[str, Any] = dict(step.config)
    if step.connector:
        yield options, f"connector {step.tool_name}"
        return
    headers = options.pop("headers", None)
    if find_secret_names(headers):
        named = options.get("login_sites")
        sites = LoginSites.parse(start_urls if named is None else named).sites
        hosts = {f"host {site.host}" for site in sites}
        in_clear = {f"unencrypted {site.host}" for site in sites if site.scheme == "http"}
        yield from ((headers, each) for each in (*hosts, *in_clear, *(resolvers if sites else ())))
    if isinstance(options.get("providers"), Mapping):
        yield from ((keys, f"provider {name}") for name, keys in options.pop("providers").items())
    yield options, f"tool {step.tool_name}"
