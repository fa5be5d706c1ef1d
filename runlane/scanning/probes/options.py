"""Groups of step options that several probes accept."""

from typing import Annotated, Final

from pydantic import AfterValidator

from runlane.scanning.tools.adapters.options import (
    EXCLUDE_PATHS,
    FLAG,
    HEADER_OPTIONS,
    START_URLS,
    integer,
    strict,
    word_list,
)
from runlane.scanning.tools.checks.validation import validate_custom_checks

PATH_OPTIONS: Final = {"exclude_paths": EXCLUDE_PATHS, "unsafe_links": FLAG}
CRAWL_OPTIONS: Final = {
    **PATH_OPTIONS,
    "start_urls": START_URLS,
    **HEADER_OPTIONS,
    "max_pages": integer(1, 5_000),
    "max_depth": integer(1, 20),
}
SELECTION_OPTIONS: Final = dict.fromkeys(("only", "skip"), word_list())
CHECK_OPTIONS: Final = {
    **SELECTION_OPTIONS,
    "checks": strict(Annotated[list[object], AfterValidator(validate_custom_checks)]),
    "default_logins": FLAG,
}
