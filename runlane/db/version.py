"""The version of Runlane that a database belongs to, and the version of this process.

A version is the package's version and its number of migrations, as in `1.2.0/45`. Every connection names its
version, and `migrations/fence.sql` refuses the writes of any other.
"""

import re
from functools import cache
from importlib import metadata, resources


@cache
def own_version() -> str:
    """Return this process's version. An image's local part, such as `+g1a2b3c4`, does not count."""
    files = resources.files("migrations").joinpath("versions").iterdir()
    count = sum(each.name.endswith(".py") for each in files)
    return f"{metadata.version('runlane').partition('+')[0]}/{count}"


def is_newer(version: str) -> bool:
    """Return whether a version is later than this process's."""
    return _order(version) > _order(own_version())


def _order(version: str) -> list[int]:
    package, _, count = version.partition("/")
    return [int(count), *map(int, re.findall(r"\d+", package)[:3])]
