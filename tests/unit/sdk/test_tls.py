"""Which certificates Runlane's clients accept, whatever the defaults of this version of Python are."""

import asyncio
import ssl
from pathlib import Path

import pytest

from runlane_sdk._transport import tls
from tests.support.servers.tls import LOOPBACK, Authority, Identity


async def connect(identity: Identity) -> None:
    """Shake hands with a server that presents `identity`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(identity.cert_file, identity.key_file)
    async with await asyncio.start_server(lambda _, peer: peer.close(), LOOPBACK, 0, ssl=context) as server:
        host, port = server.sockets[0].getsockname()
        _, writer = await asyncio.open_connection(host, port, ssl=tls.create_ssl_context())
        writer.close()
        await writer.wait_closed()


@pytest.fixture(params=["RUNLANE_CA_FILE", "SSL_CERT_FILE", "system"])
def authority(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Authority:
    """A homemade authority, trusted through a variable or as one of the distribution's."""
    created = Authority(tmp_path, is_homemade=True)
    monkeypatch.delenv("SSL_CERT_FILE", raising=False)
    if request.param == "system":
        install_in_system(created, monkeypatch)
    else:
        monkeypatch.setenv(request.param, str(created.ca_file))
    return created


def install_in_system(authority: Authority, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make it the system's bundle, under an interpreter that has a bundle of its own, like conda's."""
    own = Authority(authority.ca_file.with_name("interpreter"))
    paths = ssl.get_default_verify_paths()._replace(cafile=str(own.ca_file))
    monkeypatch.setattr(ssl, "get_default_verify_paths", lambda: paths)
    monkeypatch.setattr(tls, "_SYSTEM_FILES", (str(authority.ca_file),))


async def test_homemade_authority_is_accepted(authority: Authority) -> None:
    await connect(authority.issue())


async def test_wrong_name_is_rejected(authority: Authority) -> None:
    with pytest.raises(ssl.SSLCertVerificationError, match="mismatch"):
        await connect(authority.issue("other.test"))


async def test_other_authority_is_rejected(authority: Authority, tmp_path: Path) -> None:
    with pytest.raises(ssl.SSLCertVerificationError, match="issuer"):
        await connect(Authority(tmp_path / "other").issue())


async def test_intermediate_authority_needs_its_root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    root = Authority(tmp_path / "root")
    intermediate = Authority(tmp_path / "intermediate", parent=root)
    monkeypatch.setenv("RUNLANE_CA_FILE", str(intermediate.ca_file))
    with pytest.raises(ssl.SSLCertVerificationError, match="issuer"):
        await connect(intermediate.issue())

    monkeypatch.setenv("SSL_CERT_FILE", str(root.ca_file))
    await connect(intermediate.issue())


async def test_missing_cert_file_does_not_bring_back_the_systems_authorities(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority = Authority(tmp_path)
    install_in_system(authority, monkeypatch)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "missing.pem"))

    with pytest.raises(ssl.SSLCertVerificationError, match="issuer"):
        await connect(authority.issue())
