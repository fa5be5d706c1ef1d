"""Sample records that scan tools report."""

from runlane.scanning.tools import Category

SCREENSHOT, PORTS = Category.SCREENSHOT, Category.PORTS_SCANNER
URL = "http://app.lab.test:8080/"

ORIGIN = "http://app.lab.test:8080/"
COVERAGE = {"url": ORIGIN, "checks": ["exposed-git", "exposed-env"]}


def finding(check: str = "exposed-git", url: str = ORIGIN + ".git/HEAD", **fields: object) -> object:
    base = {"check": check, "name": "Exposed .git", "severity": "high", "url": url, "cwe": ["CWE-527"]}
    return base | fields
