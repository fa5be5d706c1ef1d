"""Signing of Temporal task tokens, so that only the scan worker process that received a task can use them.

Temporal's task tokens are unsigned, so anyone who knows a task's IDs could forge one. The gateway therefore
adds an HMAC to each token.

Signing is deterministic, even across gateway replicas and restarts. The token in a cancellation request
therefore equals the token that the worker received with the task.
"""

import hashlib
import hmac
from dataclasses import dataclass, field
from typing import Final
from uuid import UUID

from runlane.processes.gateway.errors import no_such_task

_SIGNATURE_BYTES: Final = 32
_NAME_LENGTH: Final = 32


def derive_signing_key(pepper: bytes) -> bytes:
    return hmac.digest(pepper, b"runlane admin serve gateway", hashlib.sha256)


@dataclass(frozen=True, slots=True)
class TaskTokenSigner:
    """Signs Temporal task tokens so that only one worker process can use them.

    An empty token is left empty.
    """

    key: bytes = field(repr=False)
    worker_id: UUID
    incarnation: UUID

    def sign(self, kind: str, token: bytes) -> bytes:
        return self._digest(kind, token) + token if token else b""

    def verify(self, kind: str, signed: bytes) -> bytes:
        """Check a signed task token and return Temporal's original token.

        Raises a NOT_FOUND error if it was not signed for this worker process.
        """
        signature, token = signed[:_SIGNATURE_BYTES], signed[_SIGNATURE_BYTES:]
        if not token or not hmac.compare_digest(signature, self._digest(kind, token)):
            raise no_such_task()
        return token

    def scope_name(self, kind: str, name: str) -> str:
        """Turn a name that a worker chose, such as a queue name, into a hash that is unique to that worker.

        Two workers that choose the same name get different results.
        """
        return self._digest(kind, name.encode()).hex()[:_NAME_LENGTH] if name else ""

    def _digest(self, kind: str, value: bytes) -> bytes:
        owner = f"{kind}\0{self.worker_id}\0{self.incarnation}\0".encode()
        return hmac.digest(self.key, owner + value, hashlib.sha256)
