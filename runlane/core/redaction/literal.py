"""Extra rules for strict redaction mode, which prefers hiding harmless data to missing a credential.

A field counts as a credential if its name contains a word such as `token` anywhere, as in `tokenizer`. Any
sequence of 40 or more characters without a delimiter is masked, even a hash. Only Runlane's own ids are
exempt. These rules follow the wording of the specification literally.

Source: event bridge specification, "Redaction happens at the producer".
"""

import re
from typing import Final

from runlane.core.redaction.tokens import (
    CREDENTIAL_PREFIXES,
    TOKEN,
    TOKEN_LENGTH,
    is_runlane_id,
    mask_words,
)

CREDENTIAL_WORDS: Final = (
    "secret",
    "token",
    "password",
    "credential",
    r"api[-_. ]?key",
    r"private[-_. ]?key",
    r"access[-_. ]?key",
    "authorization",
    "bearer",
    "passphrase",
    "cert",
    r"ssh[-_. ]?key",
)
"""A field is dropped if its name contains one of these patterns."""

_CREDENTIAL_KEY: Final = re.compile("|".join(CREDENTIAL_WORDS), re.IGNORECASE)
_PEM_HEADER: Final = "-----BEGIN"


def has_credential_word(name: str) -> bool:
    return _CREDENTIAL_KEY.search(name) is not None


def is_credential(value: str) -> bool:
    # Surrounding whitespace must not hide a credential.
    bare = value.strip()
    if bare.startswith(CREDENTIAL_PREFIXES) or _PEM_HEADER in bare:
        return True
    return len(bare) >= TOKEN_LENGTH and TOKEN.fullmatch(bare) is not None and not is_runlane_id(bare)


def mask_words_literally(text: str) -> str:
    """Mask every word that is long enough to be an access token, even if it does not look random."""
    return mask_words(text, lambda _word, _is_hash: True)
