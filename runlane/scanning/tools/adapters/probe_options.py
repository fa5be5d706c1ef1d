"""The options of the probes, which are validated when a user saves them or starts a run."""

from collections.abc import Mapping
from typing import Annotated, Final

from pydantic import AfterValidator, Field

from runlane.core.hosts import MalformedHost, normalize_name
from runlane.scanning.tools.adapters.options import (
    EXCLUDE_PATHS,
    FLAG,
    HEADERS,
    PORTS,
    START_URLS,
    Schema,
    integer,
    strict,
    word_list,
)
from runlane.scanning.tools.checks.validation import validate_custom_checks


def _check_word(word: str) -> str:
    try:
        return normalize_name(word, underscores=True)
    except MalformedHost as error:
        raise ValueError(f"Word {word[:64]!r} in the wordlist is not a valid DNS name. {error}") from error


_PATH_OPTIONS: Final = {"exclude_paths": EXCLUDE_PATHS, "unsafe_links": FLAG}
_CRAWL_OPTIONS: Final = {
    **_PATH_OPTIONS,
    "start_urls": START_URLS,
    "headers": HEADERS,
    "max_pages": integer(1, 5_000),
    "max_depth": integer(1, 20),
}
_SELECTION_OPTIONS: Final = dict.fromkeys(("only", "skip"), word_list())
_CHECK_OPTIONS: Final = {
    **_SELECTION_OPTIONS,
    "checks": strict(Annotated[list[object], AfterValidator(validate_custom_checks)]),
    "default_logins": FLAG,
}

PROBE_OPTIONS: Final[Mapping[str, Schema]] = {
    "dnsprobe": {
        "wordlist": strict(
            Annotated[list[Annotated[str, AfterValidator(_check_word)]], Field(max_length=10_000)]
        ),
        "concurrency": integer(1, 100),
    },
    "dnscheck": _SELECTION_OPTIONS,
    "netcheck": _CHECK_OPTIONS,
    "udpcheck": {**_CHECK_OPTIONS, "ports": PORTS},
    "portprobe": {"ports": PORTS, "concurrency": integer(1, 1_000)},
    "webprobe": {**_PATH_OPTIONS, "headers": HEADERS},
    "webcrawl": _CRAWL_OPTIONS,
    "webcheck": {**_CRAWL_OPTIONS, **_CHECK_OPTIONS, "max_directories": integer(0, 500)},
    "screenshot": {
        **_PATH_OPTIONS,
        **dict.fromkeys(("width", "height"), integer(200, 4_000)),
        "page_s": integer(1, 60),
    },
    "noop": {
        **dict.fromkeys(("sleep_ms", "freeze_ms", "linger_ms"), integer(0, 86_400_000)),
        **dict.fromkeys(("hold", "fatal"), strict(str)),
        "stderr_bytes": integer(0, 100_000_000),
        "records": integer(0, 10_000_000),
        "exit": integer(0, 255),
        "fail_first": integer(0, 2**31),
        "hang_first": integer(0, 2**31),
        "data": strict(object),
    },
}
