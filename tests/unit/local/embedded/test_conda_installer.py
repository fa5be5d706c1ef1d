"""conda's configuration decides where the servers are downloaded from."""

from pathlib import Path

import pytest
import rattler

from runlane.local.embedded import conda
from runlane.local.embedded.conda_installer import read_config, read_lock

MIRROR = "https://mirror.test/conda"


@pytest.mark.parametrize(
    "text",
    [
        f"channel_alias: {MIRROR}/",
        f"channel_alias: https://other.test\ncustom_channels: {{conda-forge: {MIRROR}}}",
        f"channel_alias: {MIRROR}\ncustom_channels: {{bioconda: https://other.test}}",
        f"custom_multichannels: {{conda-forge: [{MIRROR}/conda-forge]}}",
        f"mirrored_channels: {{conda-forge: [{MIRROR}/conda-forge, https://other.test/conda-forge]}}",
        f"channel_alias: {MIRROR}\ncustom_channels:\nproxy_servers:",
    ],
)
def test_pinned_builds_come_from_the_mirror(tmp_path: Path, text: str) -> None:
    (tmp_path / ".condarc").write_text(text)

    records = read_lock(conda.PACKAGES.lock, read_config({"HOME": str(tmp_path)}).channel)

    assert {each.url.rsplit("/", 2)[0] for each in records} == {f"{MIRROR}/conda-forge"}
    assert all(each.sha256 for each in records)


@pytest.mark.parametrize(
    "text", ["", "channels: [defaults]\ncustom_channels: {bioconda: https://other.test}"]
)
def test_other_settings_leave_the_channel_alone(tmp_path: Path, text: str) -> None:
    (tmp_path / ".condarc").write_text(text)

    config = read_config({"HOME": str(tmp_path)})

    assert (config.channel.base_url, config.variables) == (rattler.Channel("conda-forge").base_url, {})


def test_later_sources_override_only_their_own_settings(tmp_path: Path) -> None:
    (tmp_path / ".condarc").write_text(
        "channel_alias: https://home.test\nproxy_servers: {http: http://a.test}"
    )
    (tmp_path / "named").write_text(
        f"channel_alias: https://named.test\nproxy_servers: {{https: http://b.test}}\nssl_verify: {__file__}"
    )
    env = {"HOME": str(tmp_path), "CONDARC": str(tmp_path / "named")}

    assert read_config(env).channel_alias == "https://named.test"
    assert read_config(env | {"CONDA_CHANNEL_ALIAS": MIRROR}).channel_alias == MIRROR
    assert read_config(env).variables == {
        "HTTP_PROXY": "http://a.test",
        "HTTPS_PROXY": "http://b.test",
        "SSL_CERT_FILE": __file__,
    }


@pytest.mark.parametrize("text", ["channel_alias: [", "- a list", "custom_channels: 3"])
def test_invalid_file_is_named(tmp_path: Path, text: str) -> None:
    (tmp_path / ".condarc").write_text(text)

    with pytest.raises(ValueError, match=f"{tmp_path}/.condarc is not a valid conda configuration"):
        read_config({"HOME": str(tmp_path)})
