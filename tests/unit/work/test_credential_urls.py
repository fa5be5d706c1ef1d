"""The URL from which `runlane admin credential apply` takes a name and a password."""

import pytest

from runlane.core.errors import Invalid
from runlane.work.credentials import build_url, split_url

SERVER = "postgresql://owner:p%40ss@db.test:5433/runlane?sslmode=require"


@pytest.mark.parametrize(
    ("url", "problem"),
    [
        (SERVER, "has the role 'owner'"),
        (build_url(SERVER, "shop", "a" * 23), "at least 24"),
        (build_url(SERVER, "shop", "ä" * 24), "ASCII"),
        (build_url(SERVER, "shop", "a" * 24 + "\n"), "printable"),
    ],
)
def test_other_role_or_unsuitable_password_is_refused(url: str, problem: str) -> None:
    with pytest.raises(Invalid, match=problem):
        split_url(url)
