"""The generated list of built-in checks."""

from runlane.scanning.tools.checks import builtin_checks, list_classes


def render_checks() -> str:
    checks = builtin_checks()
    untested = sum(check.tested_with is None for check in checks.values())
    lines = [
        "<!-- Generated from runlane/scanning/tools/checks/catalog by `runlane admin docs`. Do not edit. -->",
        "# Built-in checks",
        "",
        f"Of these {len(checks)} checks, **{untested} have not been tested against a real server** "
        "and may miss their weakness.",
        "Their servers were not found in Debian 12, or from the maker on PyPI or npm. "
        "conda-forge and Maven were searched for only some of them.",
        "The others are tested against the named server, and against its secure configuration if it has one.",
        "`make test-all` runs most of these tests, and `make test-checks` runs the rest.",
        "All TCP and web checks are tested against a site that answers 200 to everything.",
        "See [Checks](../guides/checks.md) for how they run and how to add your own.",
    ]
    for name, members in list_classes().items():
        lines += [
            "",
            f"## {name}",
            "",
            "| Check | Severity | Finding | Runs on | Tested with |",
            "|-" * 5 + "|",
        ]
        for check in members.values():
            ports = ", ".join(f"{port}/udp" if check.udp else str(port) for port in check.ports)
            ports = ", ".join(check.services) if check.detector == "exposure" else ports
            tested = check.tested_with or "**not tested**"
            lines.append(f"| `{check.id}` | {check.severity} | {check.name} | {ports} | {tested} |")
    return "\n".join(lines) + "\n"
