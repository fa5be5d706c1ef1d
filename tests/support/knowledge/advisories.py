"""Small, invented advisories, and the optional corpus of real ones."""

import io
import json
from pathlib import Path
from typing import Any, Final

import pytest

from tests.support.paths import ROOT

CVE: Final = "CVE-2099-1000"
LAB_ADVISORIES: Final = ROOT / "runlane/lab/advisories"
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


def cve(*versions: dict[str, object]) -> bytes:
    affected = {"product": "nginx", "versions": [{"status": "affected"} | each for each in versions]}
    cna = {"providerMetadata": {"shortName": "vendor"}, "affected": [affected]}
    return json.dumps({"cveMetadata": {"cveId": CVE}, "containers": {"cna": cna}}).encode()


def kev(entries: int) -> bytes:
    rows = [
        {
            "cveID": f"CVE-2099-{1000 + n}",
            "vulnerabilityName": f"Flaw {n}",
            "notes": "Apply the update. " * 48,
        }
        for n in range(entries)
    ]
    return json.dumps({"catalogVersion": "1", "vulnerabilities": rows}).encode()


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
