"""A build's hash is told from a file's name."""

import pytest

from runlane.scanning.tools.build_hashes import mask_build_hash


@pytest.mark.parametrize(
    ("pattern", "value"),
    [
        ("/assets/index-*.js", "2UYvqkDm"),
        ("/assets/user-settings-*.js.map", "B-_vQTKr"),
        ("/assets/a-*.mjs", "Cq-abcde"),
        ("/static/js/main.*.chunk.js", "3f2a9c1b"),
        ("/js/app.*.js", "3f2a9c"),
        ("/main-*.js", "ABCD2345"),
        ("/_nuxt/*.js", "BQvQTKur"),
        ("/assets/application-*.js", "3f2a9c1b" * 8),
        ("/static/*/app.js", "3f2a9c1b77"),
        ("/_next/static/*/_buildManifest.js", "Xk3_vQTKurBQvQ-Kur2UY"),
    ],
)
def test_hash_is_masked(pattern: str, value: str) -> None:
    assert mask_build_hash(pattern.replace("*", value)) == pattern


@pytest.mark.parametrize(
    "name",
    [
        *("admin-settings.js", "Payments.js", "app.userList.js", "admin-configuration.js", "app-facade.js"),
        *("jquery-3.7.1.min.js", "config-eu-west1.js", "backup-20250101.sql", "3f2a9c1b/.env"),
    ],
)
def test_name_is_kept(name: str) -> None:
    assert mask_build_hash(f"/{name}") == f"/{name}"
