"""The process that installs conda-forge's packages with py-rattler. Its arguments are described in `main`.

It prints an error to stdout, because the progress bar takes stderr. `dev` runs it before anything else is
installed, so it imports nothing of Runlane's.
"""

import argparse
import asyncio
import os
import shutil
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

import rattler
import yaml
from pydantic import BaseModel, ValidationError, model_validator

CHANNEL: Final = "conda-forge"
LOCKED_PLATFORM: Final = "linux-64"
"""Other platforms get the newest builds that match the specs."""
LOCKED_SYSTEM: Final = {"__unix": "0", "__linux": "4.18", "__glibc": "2.28"}
"""The oldest system on which the locked builds must run."""

_CONFIG_FOLDERS: Final = (
    "/etc/conda",
    "/var/lib/conda",
    "{CONDA_ROOT}",
    "{MAMBA_ROOT_PREFIX}",
    "{XDG_CONFIG_HOME}/conda",
    "{HOME}/.config/conda",
    "{HOME}/.conda",
)
_CONFIG_FILES: Final = (
    *(f"{folder}/{name}" for folder in _CONFIG_FOLDERS for name in (".condarc", "condarc")),
    "{HOME}/.condarc",
    "{HOME}/.mambarc",
    "{CONDA_PREFIX}/.condarc",
    "{CONDARC}",
    "{MAMBARC}",
)
"""Later files take precedence. Source: conda's documentation, "Searching for .condarc"."""


class CondaConfig(BaseModel):
    """The settings of conda and mamba that say how to reach conda-forge. py-rattler does not read them."""

    channel_alias: str = ""
    custom_channels: dict[str, str] = {}
    custom_multichannels: dict[str, list[str]] = {}
    mirrored_channels: dict[str, list[str]] = {}
    proxy_servers: dict[str, str | None] = {}
    ssl_verify: bool | str = True

    @model_validator(mode="before")
    @classmethod
    def _ignore_empty_settings(cls, document: object) -> object:
        if not isinstance(document, dict):
            return document
        return {name: value for name, value in document.items() if value is not None}

    @property
    def channel(self) -> rattler.Channel:
        if mirrors := self.mirrored_channels.get(CHANNEL) or self.custom_multichannels.get(CHANNEL):
            return rattler.Channel(mirrors[0])
        server = self.custom_channels.get(CHANNEL) or self.channel_alias
        return rattler.Channel(f"{server.rstrip('/')}/{CHANNEL}" if server else CHANNEL)

    @property
    def variables(self) -> dict[str, str]:
        """The proxies and the CA file, as the environment variables that py-rattler reads."""
        proxies = {f"{scheme.upper()}_PROXY": self.proxy_servers.get(scheme) for scheme in ("http", "https")}
        variables = {name: url for name, url in proxies.items() if url}
        if isinstance(self.ssl_verify, str) and os.path.isfile(os.path.expanduser(self.ssl_verify)):
            variables["SSL_CERT_FILE"] = os.path.expanduser(self.ssl_verify)
        return variables


def read_config(env: Mapping[str, str]) -> CondaConfig:
    """Merge conda's configuration files and `CONDA_CHANNEL_ALIAS`. Raises `ValueError` for a bad file."""
    merged: dict[str, object] = {}
    for path in _find_config_files(env):
        try:
            document = yaml.safe_load(os.path.expandvars(path.read_text())) or {}
            settings = CondaConfig.model_validate(document).model_dump(exclude_unset=True)
        except (yaml.YAMLError, ValidationError) as error:  # Their messages may quote a password.
            raise ValueError(f"{path} is not a valid conda configuration. Correct or remove it.") from error
        for name, value in settings.items():
            earlier = merged.get(name)
            merged[name] = earlier | value if isinstance(earlier, dict) else value
    if alias := env.get("CONDA_CHANNEL_ALIAS"):
        merged["channel_alias"] = alias
    return CondaConfig.model_validate(merged)


def _find_config_files(env: Mapping[str, str]) -> Iterator[Path]:
    for pattern in _CONFIG_FILES:
        try:
            path = pattern.format_map(env)
        except KeyError:
            continue
        if os.path.isfile(path):
            yield Path(path)


def read_lock(lock: Path, channel: rattler.Channel) -> list[rattler.RepoDataRecord]:
    """Return the builds that `write_lock` has listed, with their addresses in `channel`."""
    records = []
    for line in lock.read_text().splitlines()[1:]:
        path, size, sha256 = line.split()
        subdir, file_name = path.split("/")
        name, version, build = file_name.removesuffix(".conda").removesuffix(".tar.bz2").rsplit("-", 2)
        package = rattler.PackageRecord(
            name, version, rattler.BuildString(build), 0, subdir, sha256=bytes.fromhex(sha256), size=int(size)
        )
        records.append(rattler.RepoDataRecord(package, file_name, channel.base_url + path, channel.base_url))
    return records


async def write_lock(lock: Path, specs: Sequence[str], channel: rattler.Channel) -> None:
    system = [
        rattler.GenericVirtualPackage(
            rattler.PackageName(name), rattler.Version(version), rattler.BuildString("0")
        )
        for name, version in LOCKED_SYSTEM.items()
    ]
    platforms = [rattler.Subdir(LOCKED_PLATFORM), rattler.Subdir("noarch")]
    records = await rattler.solve([channel], specs, platforms=platforms, virtual_packages=system)
    lines = [f"{each.subdir}/{each.file_name} {each.size} {(each.sha256 or b'').hex()}\n" for each in records]
    header = f"# Generated by `make lock` for: {' '.join(specs)}\n"
    await asyncio.to_thread(lock.write_text, header + "".join(sorted(lines)))


async def install(prefix: Path, specs: Sequence[str], lock: Path | None, config: CondaConfig) -> None:
    """Create an environment in `prefix`. Every download is checked against its SHA-256 hash."""
    downloads = prefix / ".downloads"  # Goes away together with an interrupted installation.
    client = rattler.Client.default_client()
    if lock and str(rattler.Subdir.current()) == LOCKED_PLATFORM:
        records = read_lock(lock, config.channel)
    else:
        gateway = rattler.Gateway(downloads, client=client)
        system = rattler.VirtualPackage.detect()
        records = await rattler.solve([config.channel], specs, gateway, virtual_packages=system)
    await rattler.install(records, prefix, cache_dir=downloads, client=client, execute_link_scripts=False)
    await asyncio.to_thread(shutil.rmtree, downloads)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--prefix", type=Path, help="Install into this folder. Without it, write the lock.")
    parser.add_argument("--lock", type=Path, help="The file of pinned builds.")
    parser.add_argument("specs", nargs="+")
    arguments = parser.parse_args()
    try:
        config = read_config(os.environ)
        os.environ.update(config.variables)
        if arguments.prefix:
            asyncio.run(install(arguments.prefix.absolute(), arguments.specs, arguments.lock, config))
        else:
            asyncio.run(write_lock(arguments.lock, arguments.specs, config.channel))
    except Exception as error:  # noqa: BLE001  # py-rattler's errors have no common base class.
        sys.stdout.write(f"{error}\n")
        raise SystemExit(1) from None


if __name__ == "__main__":
    main()
