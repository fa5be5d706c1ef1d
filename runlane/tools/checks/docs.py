"""The generated list of built-in checks."""

from typing import Final

from runlane.tools.checks import CATALOG, builtin_checks

UNTESTED_PACKAGES: Final = {
    "airflow-no-auth": "PyPI: apache-airflow",
    "aspnet-trace": "Debian: mono-xsp4",
    "flink-no-auth": "PyPI: apache-flink",
    "jolokia-no-auth": "Debian: libjolokia-core-java",
    "kubelet-no-auth": "conda-forge: kubernetes-server",
    "spark-no-auth": "PyPI: pyspark",
    "ssdp-exposed": "Debian: minidlna",
    "symfony-profiler": "Debian: php-symfony-web-profiler-bundle",
}
"""The packages with which untested checks could be tested, by check ID."""


def render_checks() -> str:
    checks = builtin_checks()
    untested = sum(check.tested_with is None for check in checks.values())
    lines = [
        "<!-- Generated from runlane/tools/checks/catalog by `runlane docs`. Do not edit. -->",
        "# Built-in checks",
        "",
        f"Of these {len(checks)} checks, **{untested} have not been tested against a real server** "
        "and may miss their weakness.",
        f"For {len(UNTESTED_PACKAGES)} of them a package exists. "
        f"For {untested - len(UNTESTED_PACKAGES)}, none was found in Debian 12 or from the maker "
        "on PyPI or npm; conda-forge has not been searched for most of those.",
        "The others are tested against the named server, and against its secure configuration if it has one.",
        "CI runs most of these tests, and `make test-checks` runs the rest.",
        "All TCP and web checks are tested against a site that answers 200 to everything.",
        "See [Checks](../guides/checks.md) for how they run and how to add your own.",
    ]
    for folder in sorted(CATALOG.glob("*/")):
        lines += [
            "",
            f"## {folder.name}",
            "",
            "| Check | Severity | Finding | Ports | Tested with |",
            "|-" * 5 + "|",
        ]
        for check in (checks[path.stem] for path in sorted(folder.glob("*.yaml"))):
            ports = ", ".join(f"{port}/udp" if check.udp else str(port) for port in check.ports)
            package = UNTESTED_PACKAGES.get(check.id)
            availability = f"package exists ({package})" if package else "no package found"
            tested = check.tested_with or f"**not tested**: {availability}"
            lines.append(f"| `{check.id}` | {check.severity} | {check.name} | {ports} | {tested} |")
    return "\n".join(lines) + "\n"
