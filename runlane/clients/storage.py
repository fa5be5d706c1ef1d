"""S3 object storage for raw job results, screenshots and audit archives.

Every upload of a job batch's result gets a new key with a random part, so no result is ever overwritten. If
the same result is uploaded twice, the database records which of the objects to use.
"""

import asyncio
import hashlib
import hmac
import io
import re
import secrets
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import cached_property
from itertools import islice
from ssl import SSLCertVerificationError
from typing import Final
from urllib.parse import quote, urlencode, urlsplit
from uuid import UUID

from minio import Minio
from minio.credentials.credentials import Credentials
from minio.credentials.providers import (
    AWSConfigProvider,
    ChainedProvider,
    EnvAWSProvider,
    IamAwsProvider,
    Provider,
    StaticProvider,
)
from minio.deleteobjects import DeleteObject
from minio.error import MinioException, S3Error
from urllib3 import PoolManager, Retry, Timeout
from urllib3.exceptions import HTTPError

from runlane.core import names
from runlane.core.config import StorageConfig
from runlane.core.errors import Unavailable, find_cause
from runlane_sdk._transport.tls import ssl_context

_ALGORITHM: Final = "AWS4-HMAC-SHA256"
_SIGNED_HEADERS: Final = "content-length;host"
_DEFAULT_PORTS: Final = {"http": 80, "https": 443}
_UNRESERVED: Final = "-_.~"
_OBJECT_NAME: Final = re.compile(r"[0-9a-f]{32}\.ndjson")
_MISSING: Final = ("NoSuchKey", "NoSuchBucket")
_CONNECT_TIMEOUT_S: Final = 5.0
_CHECK_KEYS: Final = "Check RUNLANE_S3_ACCESS_KEY and RUNLANE_S3_SECRET_KEY."
_CHECK_REGION: Final = "Check RUNLANE_S3_REGION and RUNLANE_S3_ENDPOINT."
_REMEDIES: Final = {
    "InvalidAccessKeyId": _CHECK_KEYS,
    "SignatureDoesNotMatch": _CHECK_KEYS,
    "AccessDenied": "Check RUNLANE_S3_BUCKET and the permissions of the key or role.",
    "NoSuchBucket": "Run `runlane admin migrate` to create it.",
    "AuthorizationHeaderMalformed": _CHECK_REGION,
    "PermanentRedirect": _CHECK_REGION,
}

UPLOAD_EXPIRY = timedelta(minutes=15)
MAX_OBJECT_BYTES = 128 * 1024 * 1024
"""Maximum object size, twice a tool's output limit. A merge holds the whole object in memory."""


@dataclass(frozen=True, slots=True)
class UploadSigner:
    """Creates presigned S3 upload URLs that accept only a body of the stated size.

    The minio client cannot do this, because it does not sign the `content-length` header.

    Source: AWS, Authenticating Requests: Using Query Parameters (Signature Version 4).
    """

    endpoint: str
    """http:// or https:// URL without a path."""
    access_key: str
    secret_key: str = field(repr=False)
    region: str
    session_token: str | None = field(default=None, repr=False)

    def put_url(self, path: str, size_bytes: int, now: datetime, expiry: timedelta) -> str:
        """Sign a PUT of `size_bytes` to `path` (`/bucket/key`), valid for `expiry` from `now` (UTC)."""
        day, timestamp = f"{now:%Y%m%d}", f"{now:%Y%m%dT%H%M%SZ}"
        scope = f"{day}/{self.region}/s3/aws4_request"
        query = _encode_query(
            {
                "X-Amz-Algorithm": _ALGORITHM,
                "X-Amz-Credential": f"{self.access_key}/{scope}",
                "X-Amz-Date": timestamp,
                "X-Amz-Expires": str(int(expiry.total_seconds())),
                "X-Amz-SignedHeaders": _SIGNED_HEADERS,
                **({"X-Amz-Security-Token": self.session_token} if self.session_token else {}),
            }
        )
        address = quote(path, safe=f"/{_UNRESERVED}")
        headers = f"content-length:{size_bytes}\nhost:{self._host}\n"
        request = "\n".join(("PUT", address, query, headers, _SIGNED_HEADERS, "UNSIGNED-PAYLOAD"))
        to_sign = "\n".join((_ALGORITHM, timestamp, scope, hashlib.sha256(request.encode()).hexdigest()))
        signature = hmac.new(self._key(day), to_sign.encode(), hashlib.sha256).hexdigest()
        return f"{self.endpoint.rstrip('/')}{address}?{query}&X-Amz-Signature={signature}"

    @property
    def _host(self) -> str:
        """The Host header for requests to the object storage. It includes the port only if non-default."""
        parts = urlsplit(self.endpoint)
        is_default_port = parts.port in (None, _DEFAULT_PORTS.get(parts.scheme))
        name = f"[{parts.hostname}]" if ":" in (parts.hostname or "") else str(parts.hostname)
        return name if is_default_port else f"{name}:{parts.port}"

    def _key(self, day: str) -> bytes:
        key = f"AWS4{self.secret_key}".encode()
        for part in (day, self.region, "s3", "aws4_request"):
            key = hmac.digest(key, part.encode(), hashlib.sha256)
        return key


def _encode_query(parameters: dict[str, str]) -> str:
    return urlencode(sorted(parameters.items()), quote_via=quote, safe=_UNRESERVED)


@dataclass(frozen=True, slots=True)
class StoredObject:
    """An entry of a bucket listing. `last_modified` is None if the server did not report it."""

    key: str
    last_modified: datetime | None


class CorruptObject(Exception):
    """An object is missing, or its size or hash differs from the recorded one."""


class StorageRejected(Unavailable):
    """The object storage server rejected the configured settings, or its TLS certificate is not trusted.

    Retrying will not help until the configuration is fixed.
    """


class _AmbientCredentials(Provider):
    """Credentials from AWS variables, the AWS credentials file, or a role (EKS, ECS or EC2).

    Temporary credentials are cached until shortly before they expire.
    """

    def __init__(self) -> None:
        role = IamAwsProvider(http_client=_create_pool(_CONNECT_TIMEOUT_S))
        self._chain = ChainedProvider([EnvAWSProvider(), AWSConfigProvider(), role])

    def retrieve(self) -> Credentials:
        try:
            return self._chain.retrieve()
        except ValueError, LookupError, OSError, HTTPError:
            # The cause is omitted because its URL can contain a web identity token.
            raise Unavailable(
                "No S3 credentials were found. Give the process an AWS role, or set RUNLANE_S3_ACCESS_KEY "
                "and RUNLANE_S3_SECRET_KEY."
            ) from None


def _create_pool(timeout_s: float) -> PoolManager:
    timeout = Timeout(connect=min(timeout_s, _CONNECT_TIMEOUT_S), read=timeout_s)
    return PoolManager(
        maxsize=16, timeout=timeout, retries=Retry(total=0, redirect=0), ssl_context=ssl_context()
    )


def object_key(workspace_id: UUID, dispatch_id: UUID) -> str:
    """Generate a unique key for one upload of a batch's result."""
    return f"{workspace_id}/{dispatch_id}/{secrets.token_hex(16)}.ndjson"


def is_object_key(key: str, workspace_id: UUID, dispatch_id: UUID) -> bool:
    """Return whether `key` is a well-formed storage key for a result of this workspace and job batch."""
    folder, _, name = key.rpartition("/")
    return folder == f"{workspace_id}/{dispatch_id}" and _OBJECT_NAME.fullmatch(name) is not None


def keys_older_than(objects: Sequence[StoredObject], cutoff: datetime) -> list[str]:
    """Return the keys of objects modified before `cutoff`, excluding objects of unknown age."""
    return [item.key for item in objects if item.last_modified is not None and item.last_modified < cutoff]


def parse_workspace_id(key: str) -> UUID | None:
    """Return the workspace id from the storage key of a job result, or None for any other kind of key."""
    workspace, _, rest = key.partition("/")
    try:
        workspace_id, dispatch_id = UUID(workspace), UUID(rest.partition("/")[0])
    except ValueError:
        return None
    return workspace_id if is_object_key(key, workspace_id, dispatch_id) else None


class Storage:
    """An S3 client for one kind of stored object, such as job results.

    `bucket` is the default bucket for this kind of object. In a shared bucket it becomes part of the prefix,
    which the client transparently prepends to every key.

    Methods raise `Unavailable` if the server is unreachable or rejects the request.
    """

    def __init__(
        self, config: StorageConfig, bucket: str = names.RESULTS_BUCKET, *, timeout_s: float = 60.0
    ) -> None:
        path = f"{config.shared_bucket.rstrip('/')}/{bucket}/".lstrip("/")
        self._bucket, _, self._prefix = path.partition("/")
        self._config = config
        self._credentials = (
            StaticProvider(config.access_key, config.secret_key)
            if config.access_key
            else _AmbientCredentials()
        )
        self._timeout_s = timeout_s

    @property
    def _endpoint(self) -> str:
        if not self._config.endpoint:
            raise StorageRejected("This needs object storage. Set RUNLANE_S3_ENDPOINT on the server.")
        return self._config.endpoint

    @cached_property
    def _minio(self) -> Minio:
        endpoint = urlsplit(self._endpoint)
        return Minio(
            endpoint=endpoint.netloc,
            credentials=self._credentials,
            secure=endpoint.scheme == "https",
            region=self._config.region,
            http_client=_create_pool(self._timeout_s),
        )

    def screenshot_bucket(self) -> Storage:
        """Return a `Storage` for screenshots that uses the same server and settings as this one."""
        return Storage(self._config, names.SCREENSHOTS_BUCKET)

    async def exists(self) -> bool:
        """Return whether the bucket exists.

        This lists objects instead of calling HeadBucket, so it works with credentials limited to the key
        prefix.
        """
        return await _call(lambda: self._list(limit=1), ignore=("NoSuchBucket",)) is not None

    async def ensure_bucket(self) -> None:
        """Create the bucket if it does not exist."""
        if not await self.exists():
            await _call(
                lambda: self._minio.make_bucket(bucket_name=self._bucket),
                ignore=("BucketAlreadyOwnedByYou", "BucketAlreadyExists"),
            )

    async def upload_url(self, key: str, size_bytes: int) -> str:
        """Return a presigned URL to which a scan worker can PUT exactly `size_bytes`."""
        config, endpoint = self._config, self._config.public_url or self._endpoint
        keys = await asyncio.to_thread(self._credentials.retrieve)
        signer = UploadSigner(endpoint, keys.access_key, keys.secret_key, config.region, keys.session_token)
        return signer.put_url(
            f"/{self._bucket}/{self._prefix}{key}", size_bytes, datetime.now(UTC), UPLOAD_EXPIRY
        )

    async def get_size(self, key: str) -> int | None:
        """Return an object's size in bytes, or None if it does not exist."""
        return await _call(
            lambda: self._minio.stat_object(bucket_name=self._bucket, object_name=self._prefix + key).size,
            ignore=_MISSING,
        )

    async def put(self, key: str, body: bytes) -> None:
        await _call(
            lambda: self._minio.put_object(
                bucket_name=self._bucket,
                object_name=self._prefix + key,
                data=io.BytesIO(body),
                length=len(body),
            )
        )

    async def load(self, key: str, *, size_bytes: int, sha256: bytes) -> bytes:
        """Read and verify a whole object.

        Raises:
            CorruptObject: It is missing, too large, or has a different size or hash.
        """
        if size_bytes > MAX_OBJECT_BYTES:
            raise CorruptObject(f"Object {key} in object storage is larger than {MAX_OBJECT_BYTES} bytes.")
        body = await self.read_start(key, size_bytes + 1)
        if body is None:
            raise CorruptObject(f"Object {key} does not exist in object storage.")
        if len(body) != size_bytes or hashlib.sha256(body).digest() != sha256:
            raise CorruptObject(f"Object {key} in object storage does not match its recorded size and hash.")
        return body

    async def read_start(self, key: str, max_bytes: int) -> bytes | None:
        """Return the first bytes of an object, or None if it does not exist."""
        return await _call(lambda: self._read(key, max_bytes), ignore=_MISSING)

    def _read(self, key: str, max_bytes: int) -> bytes:
        response = self._minio.get_object(bucket_name=self._bucket, object_name=self._prefix + key)
        try:
            # Decoding would copy the body. The second read raises if the connection ended early.
            body = response.read(max_bytes, decode_content=False)
            return bytes(body + response.read(max_bytes - len(body), decode_content=False))
        finally:
            response.close()
            response.release_conn()

    async def discard(self, keys: list[str]) -> None:
        """Delete objects on a best-effort basis. Periodic cleanup removes any that could not be deleted."""
        if objects := [DeleteObject(self._prefix + key) for key in keys]:
            # The client sends the request only when its iterator of errors is consumed.
            await _call(
                lambda: list(self._minio.remove_objects(bucket_name=self._bucket, delete_object_list=objects))
            )

    async def list_page(self, after: str, limit: int, prefix: str = "") -> list[StoredObject]:
        """List up to `limit` objects under `prefix` in key order, starting after the key `after`."""
        return await _call(lambda: self._list(prefix, after, limit)) or []

    async def keys(self, prefix: str = "") -> list[str]:
        """List all keys that start with `prefix`."""
        return [item.key for item in await _call(lambda: self._list(prefix)) or []]

    def _list(self, prefix: str = "", after: str = "", limit: int | None = None) -> list[StoredObject]:
        listing = self._minio.list_objects(
            bucket_name=self._bucket,
            prefix=self._prefix + prefix,
            recursive=True,
            start_after=self._prefix + after if after else None,
        )
        items = islice(listing, limit)
        return [
            StoredObject(item.object_name.removeprefix(self._prefix), item.last_modified)
            for item in items
            if item.object_name
        ]


async def _call[ResultT](request: Callable[[], ResultT], ignore: Sequence[str] = ()) -> ResultT | None:
    """Run a blocking client call in a thread. Return None if it fails with an S3 error code in `ignore`."""
    try:
        return await asyncio.to_thread(request)
    except S3Error as error:
        if error.code in ignore:
            return None
        detail = f"The object storage rejected the request with {error.code}."
        if remedy := _REMEDIES.get(error.code or ""):
            raise StorageRejected(f"{detail} {remedy}") from error
        raise Unavailable(detail) from error
    except (HTTPError, MinioException) as error:
        if find_cause(error, SSLCertVerificationError):
            raise StorageRejected(
                "The object storage's certificate is not trusted. Check the host name and RUNLANE_CA_FILE."
            ) from error
        raise Unavailable("The object storage is unreachable. Try again shortly.") from error
