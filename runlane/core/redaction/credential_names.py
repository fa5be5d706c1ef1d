"""Deciding from a field's name whether the field holds a credential or a hash.

Names are split into words, so `tokenizer` does not match `token`. The last word can show that a field holds
information about a credential rather than the credential itself. Such fields, for example `apiKeyId` and
`passwordChangedAt`, are not redacted.

Source: event bridge specification, "Redaction happens at the producer".
"""

import re
import unicodedata
from dataclasses import dataclass
from enum import Enum, auto
from itertools import pairwise
from typing import Final


def _words(text: str) -> frozenset[str]:
    return frozenset(text.split())


_STRONG_WORDS: Final = _words(
    "secret secrets password passwords passwd pwd passphrase passphrases authorization bearer cookie cookies"
)
"""Words that mark a credential at any position in a name."""

_STRONG_SUBSTRINGS: Final = ("password", "passwd", "passphrase", "authorization", "apikeysecret", "secretkey")
"""Substrings that mark a credential even inside a word, because no harmless word contains them."""

_STRONG_SUFFIXES: Final = ("secret", "secrets", "cookie", "cookies")

_WEAK_SUBSTRINGS: Final = (
    *("apikey", "privatekey", "accesskey", "sshkey", "signingkey", "encryptionkey"),
    *("clientcert", "servercert", "tlscert", "sslcert", "cacert", "rootcert"),
)
_WEAK_SUFFIXES: Final = ("token", "tokens", "credential", "credentials")
_CERT: Final = _words("cert certs")
_KEYS: Final = _words("key keys")
_KINDS_OF_KEYS: Final = _words("api private access ssh signing encryption")

_DESCRIPTIVE: Final = _words(
    "id ids count counts name names type types expiry expires expired expiration at on enabled disabled "
    "issuer subject serial fingerprint thumbprint algorithm alg length size policy version status created "
    "updated rotated changed used limit limits max min url urls uri endpoint endpoints valid invalid present "
    "required days ttl age format"
)
"""Last words that mark metadata about a credential."""

_IDENTIFYING: Final = _words("id ids hash name names url urls uri")
"""Last words that do not override a strong match: `secret_id` and `password_hash` are credentials."""

_MEASURING: Final = _words("max min num total prompt completion")
"""First words that mark a quantity, as in `maxTokens`."""

_HASHES: Final = _words(
    "sha md hash hashes digest digests fingerprint fingerprints thumbprint checksum checksums favicon etag "
    "commit rev revision jarm ja serial ski aki spki integrity cursor"
)
"""Words that mark a hexadecimal value as a hash. Trailing digits are ignored, so `sha` covers `sha256`."""

_STEM: Final = re.compile("secret|token|passw|passphrase|pwd|credential|cert|authorization|bearer|cookie|key")
"""A fast prefilter that matches every credential name and few others."""

_WORD: Final = re.compile("[A-Z]+(?![a-z])[0-9]*|[A-Z]?[a-z]+[0-9]*")
_FLAT_WORD: Final = re.compile("[a-z]+")
_DIGITS: Final = "0123456789"

_LOOKALIKES: Final = str.maketrans(
    dict(zip("аеорсухіѕԁһктвпгԛԝјӏ", "aeopcyxisdhktbnrqwjl", strict=True))
    | dict(zip("АВСЕНІКМОРЅТУХЈ", "ABCEHIKMOPSTYXJ", strict=True))
    | dict(zip("αοερκτιυνωςʋɑɡıᴄᴋ", "aoepktiuvwsvagick", strict=True))
    | dict(zip("ΑΒΕΗΙΚΜΝΟΡΤΥΧΖ", "ABEHIKMNOPTYXZ", strict=True))
)  # fmt: skip
"""Homoglyphs from other scripts, mapped to Latin letters."""


_MAX_NAME_LENGTH: Final = 512
"""Names are truncated because normalizing many combining marks takes quadratic time."""


_PASSWORD_ENDING: Final = re.compile("(?:password|passwd|passphrase|pwd)[0-9]*$")
_CREDENTIAL_ENDING: Final = re.compile(
    "(?:secret|token|key|credentials?|authorization|bearer|cookie)[0-9]*(?:[-_]?(?:value|string))?$"
)
_ABBREVIATIONS: Final = _words(
    "pass pw passcode passin passout requirepass masterauth storepass keypass sshpass dbpass psk creds jwt "
    "otp sessionid jsessionid phpsessid"
)
_AMBIGUOUS: Final = _words("key auth session")
_HARMLESS_KEYS: Final = _words(
    "public pub host primary foreign idempotency cache object claim partition sort"
)


class NameKind(Enum):
    """How strongly a field's name indicates that its value is a credential."""

    PASSWORD = auto()  # db_password
    CREDENTIAL = auto()  # apiKey
    RELATED = auto()  # password_hash, clientCert: a credential in a field, but not in a sentence
    COUNTABLE = auto()  # input_tokens: a credential unless the value is a number
    ABBREVIATION = auto()  # DB_PASS: probably a credential
    AMBIGUOUS = auto()  # key, session: a credential only if the value looks random
    OTHER = auto()


@dataclass(frozen=True, slots=True)
class NameClassification:
    kind: NameKind
    is_hash: bool

    @property
    def is_credential(self) -> bool:
        return self.kind not in (NameKind.ABBREVIATION, NameKind.AMBIGUOUS, NameKind.OTHER)


def classify_name(name: str) -> NameClassification:
    folded = _fold(name[:_MAX_NAME_LENGTH])
    words = [word.lower().rstrip(_DIGITS) for word in _WORD.findall(folded)]
    return NameClassification(_select_kind(words, folded.lower()), not _HASHES.isdisjoint(words))


def _select_kind(words: list[str], lowered: str) -> NameKind:
    last = words[-1] if words else ""
    if _STEM.search(lowered) and _is_credential(words, _FLAT_WORD.findall(lowered)):
        if _PASSWORD_ENDING.search(lowered):
            return NameKind.PASSWORD
        if _CREDENTIAL_ENDING.search(lowered):
            return NameKind.CREDENTIAL
        return NameKind.COUNTABLE if last == "tokens" else NameKind.RELATED
    if last in _ABBREVIATIONS:
        return NameKind.ABBREVIATION
    return NameKind.AMBIGUOUS if last in _AMBIGUOUS and _HARMLESS_KEYS.isdisjoint(words) else NameKind.OTHER


def _fold(name: str) -> str:
    """Normalize a field name so that Unicode tricks cannot disguise a word such as `password`.

    Look-alike letters become Latin ones, and accents and invisible characters are removed.
    """
    if name.isascii():
        return name
    decomposed = unicodedata.normalize("NFKD", name).translate(_LOOKALIKES)
    return "".join(letter for letter in decomposed if unicodedata.category(letter) not in ("Mn", "Cf"))


def _is_credential(words: list[str], flat: list[str]) -> bool:
    """Return whether a field name, given as a list of words, is the name of a credential.

    `words` is the name split at separators and case changes. `flat` is the same name split only at
    separators, so that `PassWord` is still recognized as `password`.
    """
    last = words[-1] if words else ""
    describes = last in _DESCRIPTIVE
    all_words = {*words, *flat}
    if _is_strong_match(all_words):
        return not describes or last in _IDENTIFYING
    is_weak_match = any(word.endswith(_WEAK_SUFFIXES) for word in all_words)
    is_key = _has_key_phrase(words) or _has_key_phrase(flat) or _contains(all_words, _WEAK_SUBSTRINGS)
    is_cert = not _CERT.isdisjoint(all_words)
    if is_cert and not (is_weak_match or is_key):
        return not describes and last not in _HASHES
    if is_weak_match and not is_key and words and words[0] in _MEASURING:
        return False
    return (is_weak_match or is_key) and not describes


def _is_strong_match(words: set[str]) -> bool:
    return (
        not _STRONG_WORDS.isdisjoint(words)
        or any(word.endswith(_STRONG_SUFFIXES) for word in words)
        or _contains(words, _STRONG_SUBSTRINGS)
    )


def _contains(words: set[str], parts: tuple[str, ...]) -> bool:
    return any(part in word for word in words for part in parts)


def _has_key_phrase(words: list[str]) -> bool:
    return any(second in _KEYS and first in _KINDS_OF_KEYS for first, second in pairwise(words))
