from collections.abc import Mapping

from runlane.tools.adapters.adapter import ToolJob
from runlane.tools.addresses import parse_address
from runlane.tools.hosts import MalformedHost, normalize_host
from runlane.tools.urls import MalformedUrl, parse_url


class BadTarget(ValueError):
    """The target cannot be passed to a program. Retrying does not help."""


def read_job(job_id: str, spec: Mapping[str, object]) -> ToolJob:
    """Validate a job's target. This is the last check before its values reach a command line.

    Raises:
        BadTarget: A field is missing or invalid, or the URL belongs to another host.
    """
    host = _parse_host(spec.get("host"))
    port, tls = spec.get("port"), spec.get("tls")
    if port is not None and (isinstance(port, bool) or not isinstance(port, int) or not 1 <= port <= 65_535):
        raise BadTarget(f"target.port must be an integer from 1 to 65535, not {port!r:.100}.")
    if tls is not None and not isinstance(tls, bool):
        raise BadTarget(f"target.tls must be true, false or null, not {tls!r:.100}.")
    return ToolJob(
        job_id=job_id,
        host=host,
        address=_parse_address(spec.get("address"), host),
        port=port,
        url=_parse_url(spec.get("url"), host),
        tls=tls,
    )


def require_address(job: ToolJob) -> str:
    if job.address is None:
        raise BadTarget("The tool needs target.address, but the job has none.")
    return job.address


def require_port(job: ToolJob) -> int:
    if job.port is None:
        raise BadTarget("The tool needs target.port, but the job has none.")
    return job.port


def require_url(job: ToolJob) -> str:
    if job.url is None:
        raise BadTarget("The tool needs target.url, but the job has none.")
    return job.url


def _parse_host(value: object) -> str:
    if not isinstance(value, str):
        raise BadTarget(f"target.host must be a string, not {value!r:.100}.")
    try:
        return normalize_host(value)
    except MalformedHost as error:
        raise BadTarget(f"target.host: {error}") from error


def _parse_address(value: object, host: str) -> str | None:
    if value is None:
        return host if parse_address(host) is not None else None
    if not isinstance(value, str) or parse_address(value) is None:
        raise BadTarget(f"target.address must be an IP address, not {value!r:.100}.")
    return normalize_host(value)


def _parse_url(value: object, host: str) -> str | None:
    if value is None:
        return None
    if not isinstance(value, str):
        raise BadTarget("target.url must be a string.")
    try:
        url = parse_url(value)
    except MalformedUrl as error:
        raise BadTarget(f"target.url: {error}") from error
    if url.host != host:
        raise BadTarget(f"target.url must be on host {host}, not {url.host}.")
    return str(url)
