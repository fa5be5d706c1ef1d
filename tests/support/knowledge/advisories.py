"""Small, invented advisories, and the optional corpus of real ones."""

import io
import json
import tarfile
import zipfile
from pathlib import Path
from typing import Any, Final

import pytest

from tests.support.paths import ROOT

CVE: Final = "CVE-2099-1000"
LAB_ADVISORIES: Final = ROOT / "runlane/local/lab/advisories"
CORPUS: Final = ROOT.parent / "shared/data/advisories"


def corpus_expectations() -> Any:
    """Return the corpus's expected results, or skip the test if it is not beside the checkout."""
    if not CORPUS.is_dir():
        pytest.skip("the advisory corpus is not available")
    return json.loads((CORPUS / "expected.json").read_text())


def read_files(root: Path, *patterns: str) -> dict[str, bytes]:
    paths = sorted(path for pattern in patterns for path in root.glob(pattern))
    return {str(path.relative_to(root)): path.read_bytes() for path in paths}


def osv(
    name: str = "DB-1",
    severity: str = "high",
    *,
    fixed: str = "1.25.0",
    day: int = 1,
    product: str = "nginx",
    **changes: object,
) -> bytes:
    ranges = [{"type": "SEMVER", "events": [{"introduced": "1.0.0"}, {"fixed": fixed}]}]
    record = {
        "id": name,
        "modified": f"2024-01-{day:02}T00:00:00Z",
        "aliases": [CVE],
        "summary": "Request smuggling",
        "details": "A crafted trailer desynchronizes connections.",
        "affected": [{"package": {"ecosystem": "Bitnami", "name": product}, "ranges": ranges}],
        "database_specific": {"severity": severity},
    }
    return json.dumps(record | changes).encode()


def cve(*versions: dict[str, Any], state: str = "PUBLISHED", **product: object) -> bytes:
    affected = {"product": "nginx", "versions": [{"status": "affected"} | each for each in versions]}
    cna = {"providerMetadata": {"shortName": "vendor"}, "affected": [affected | product]}
    return json.dumps({"cveMetadata": {"cveId": CVE, "state": state}, "containers": {"cna": cna}}).encode()


def cpe(name: str = "a:f5:nginx", start: str = "", fixed: str = "", last: str = "") -> dict[str, object]:
    bounds = {"versionStartIncluding": start, "versionEndExcluding": fixed, "versionEndIncluding": last}
    criteria = f"cpe:2.3:{name}" + ":*" * (10 - name.count(":"))
    return {"vulnerable": True, "criteria": criteria} | {key: value for key, value in bounds.items() if value}


def nvd(*matches: dict[str, object], on: str = "", entries: int = 1, day: int = 1) -> bytes:
    """Build an NVD feed. `on` is a CPE that the vulnerable ones must run on or with."""
    groups = [matches, *([[cpe(on) | {"vulnerable": False}]] if on else [])]
    nodes = [{"operator": "OR", "negate": False, "cpeMatch": each} for each in groups]
    record = {
        "lastModified": f"2024-01-{day:02}T00:00:00.000",
        "metrics": {"cvssMetricV31": [{"cvssData": {"baseScore": 8.1, "baseSeverity": "HIGH"}}]},
        "configurations": [{"nodes": nodes} | ({"operator": "AND"} if on else {})],
    }
    rows = [{"cve": {"id": f"CVE-2099-{1000 + n}"} | record} for n in range(entries)]
    return json.dumps({"format": "NVD_CVE", "vulnerabilities": rows}).encode()


def cve_with_cpes(*matches: dict[str, object], on: str = "", versions: Any = ()) -> bytes:
    """Build a CVE 5.1 record with `cpeApplicability`, which has an `affected` list only with `versions`."""
    record = json.loads(cve(*versions))
    cna = record["containers"]["cna"]
    cna["cpeApplicability"] = json.loads(nvd(*matches, on=on))["vulnerabilities"][0]["cve"]["configurations"]
    if not versions:
        del cna["affected"]
    return json.dumps(record).encode()


def debian(package: str, **releases: tuple[str, str]) -> bytes:
    """Build Debian's tracker data from each release's current and fixed versions."""
    states = {
        name: {"repositories": {name: current}}
        | ({"status": "resolved", "fixed_version": fix} if fix else {"status": "open"})
        for name, (current, fix) in releases.items()
    }
    return json.dumps({package: {CVE: {"releases": states}}}).encode()


def ubuntu(package: str, fixes: dict[str, str]) -> bytes:
    affected = [
        {
            "package": {"ecosystem": f"Ubuntu:{release}", "name": package},
            "ranges": [{"type": "ECOSYSTEM", "events": [{"introduced": "0"}, {"fixed": fix}]}],
        }
        for release, fix in fixes.items()
    ]
    return osv(f"UBUNTU-{CVE}", aliases=[], upstream=[CVE], affected=affected)


def epss(*scores: float) -> bytes:
    rows = "".join(f"CVE-2099-{1000 + n},{score},0.5\n" for n, score in enumerate(scores))
    return f"#model_version:v1,score_date:2024-01-01T00:00:00+0000\ncve,epss,percentile\n{rows}".encode()


def zipped(content: bytes, name: str = "cves/a.json") -> bytes:
    with zipfile.ZipFile(output := io.BytesIO(), "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr(name, content)
    return output.getvalue()


def tarred(*contents: bytes, name: str = "") -> bytes:
    with tarfile.open(fileobj=(output := io.BytesIO()), mode="w") as archive:
        for number, content in enumerate(contents):
            member = tarfile.TarInfo(name or f"osv/cve/{number}.json")
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    return output.getvalue()


def kev(entries: int, vendor: str = "", product: str = "") -> bytes:
    rows = [
        {
            "cveID": f"CVE-2099-{1000 + n}",
            "vendorProject": vendor,
            "product": product,
            "vulnerabilityName": f"Flaw {n}",
            "notes": "Apply the update. " * 48,
        }
        for n in range(entries)
    ]
    return json.dumps({"catalogVersion": "1", "vulnerabilities": rows}).encode()


def eol(name: str, supported: dict[str, str], retired: dict[str, str]) -> bytes:
    """Build endoflife.date's data for the CPE `vendor:product` from each release line's latest version."""
    releases = [
        {"name": line, "isEol": line in retired, "latest": {"name": latest}}
        for line, latest in (supported | retired).items()
    ]
    product = {"name": name, "identifiers": [{"type": "cpe", "id": f"cpe:/a:{name}"}], "releases": releases}
    return json.dumps({"schema_version": "1.2.0", "generated_at": "2024-01-01", "result": [product]}).encode()


def recog(matches: str = "http_header.server", pattern: str = "^(?:acme|nginx)/(.+)$") -> bytes:
    """Build a file in Recog's format, whose one fingerprint names the product Acme and captures a version."""
    return f"""<fingerprints matches="{matches}"><fingerprint pattern="{pattern}" flags="REG_ICASE">
      <param pos="0" name="service.product" value="Acme"/><param pos="1" name="service.version"/>
    </fingerprint></fingerprints>""".encode()


def retirejs(**changes: object) -> bytes:
    """Build a file in the format of retire.js, by which jQuery is vulnerable from 1.2.0 to 3.5.0."""
    advisory = {"atOrAbove": "1.2.0", "below": "3.5.0", "severity": "medium", "identifiers": {"CVE": [CVE]}}
    extractors = {
        "filecontent": ["Query release (§§version§§)", "(?!unsupported)(§§version§§)"],
        "filecontentreplace": [r"/(\w)\.major=(\d+),\1\.minor=(\d+)/$2.$3.0/"],
        "filename": [r"q-(§§version§§)\.js"],
    }
    return json.dumps(
        {"jquery": {"vulnerabilities": [advisory], "extractors": extractors} | changes}
    ).encode()


def gitleaks() -> bytes:
    """Build a file in the format of gitleaks. Only its first and last rules are for secrets with a prefix."""
    rules = (
        ("acme-token", r"(acme_\w{24}|a\.\w{24})", ["acme_", "a."]),
        ("shop-key", r"[\w.-]{0,50}?shop=(\w{24})", ["shop"]),
        ("acme-public-key", r"pub_\w{24}", ["pub_"]),
        ("gitlab-pat", r"glpat-\w{24}", ["glpat-"]),
    )
    return "".join(
        f"[[rules]]\nid = '{name}'\nregex = '{pattern}'\nentropy = 3\nkeywords = {keywords}\n"
        for name, pattern, keywords in rules
    ).encode()


def pdf(*lines: str, pages: int = 1, password: str | None = None) -> bytes:
    """Build a PDF with these lines on its last page."""
    from pypdf import PdfWriter
    from pypdf.generic import ContentStream, DictionaryObject, NameObject

    def to_pdf(value: Any) -> Any:
        if isinstance(value, str):
            return NameObject(f"/{value}")
        return DictionaryObject({to_pdf(key): to_pdf(each) for key, each in value.items()})

    writer, output = PdfWriter(), io.BytesIO()
    *_, page = [writer.add_blank_page(600, 800) for _ in range(pages)]
    page.update(to_pdf({"Resources": {"Font": {"F": {"Subtype": "Type1", "BaseFont": "Helvetica"}}}}))
    content = ContentStream(None, writer)
    content.set_data(
        "\n".join(f"BT /F 10 Tf 50 {700 - 12 * n} Td ({line}) Tj ET" for n, line in enumerate(lines)).encode()
    )
    page.replace_contents(content)
    if password:
        writer.encrypt(password, algorithm="AES-128")
    writer.write(output)
    return output.getvalue()
