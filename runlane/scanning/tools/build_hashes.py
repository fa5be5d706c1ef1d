"""The hashes that bundlers put into the paths of scripts, which change with every build."""

import re
from typing import Final

_BUILT_FILE: Final = re.compile(r"\.(?:m?js|css)(?:\.map)?$")
_HEX: Final = r"(?:[0-9a-f]{8,64}|(?=[a-f]*[0-9])(?=[0-9]*[a-f])[0-9a-f]{6,7})"
_WORDS: Final = r"(?:[a-z_-]+[0-9]*|[A-Z][a-z]+|[A-Za-z][a-z]{3,}[A-Z][a-z]{2,})\."
"""Eight characters that are a name rather than a hash, such as `settings`, `Payments` or `userList`."""
_HASH: Final = re.compile(
    rf"(?<=[/._-]){_HEX}(?=[/._-])"  # webpack, Parcel, Sprockets and Django
    rf"|(?<=[/.-])(?!{_WORDS})[\w-]{{8}}(?=(?:\.[a-z]+){{1,3}}$)"  # Vite, Rollup and esbuild
    r"|(?<=/_next/static/)[\w-]{21}(?=/)"  # the build ID of Next.js
)


def mask_build_hash(path: str) -> str:
    """Return a URL's path with `*` for each hash, as in `/assets/index-*.js`. Other paths are unchanged."""
    return _HASH.sub("*", path) if _BUILT_FILE.search(path) else path
