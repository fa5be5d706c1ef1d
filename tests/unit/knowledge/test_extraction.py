"""Readers, renderers, patterns and packs."""

import re
from dataclasses import replace
from datetime import timedelta

import pytest

from runlane.core.errors import Invalid
from runlane.knowledge import cvss
from runlane.knowledge.documents import extraction, renderers
from runlane.knowledge.handlers import parsing
from runlane.knowledge.model import Bundle, DocumentFormat, DocumentTopic, MalformedDocument
from runlane.knowledge.pack import check_pack, compile_pattern, default_pack_text, load_pack
from tests.support.costly_requests import costly_pack
from tests.support.knowledge.advisories import CVE, cve, osv, pdf

STATED = {"severity high", "affected nginx >=1.2.0 <=1.4.2", "fixed_in nginx 1.4.3"}
LINES = ("Severity: High", "Affected versions: 1.2.0 through 1.4.2", "Fixed in: 1.4.3")


def read(content: str | bytes, name: str = "advisory") -> tuple[set[str], str]:
    """Return a document's claims about `CVE`, and its warnings."""
    data, pack = content.encode() if isinstance(content, str) else content, load_pack()
    kind = renderers.detect_format(data, name)
    assert kind is not None
    nodes = renderers.render(data, kind)
    topic = extraction.find_topic(nodes, pack)
    bundles = [extraction.validate(extraction.extract(node, kind, pack, topic), node, pack) for node in nodes]
    found = extraction.merge_ranges([each for bundle in bundles for each in bundle.candidates], pack)
    claims = {" ".join(filter(None, (c.predicate, c.product, c.value))) for c in found if c.subject == CVE}
    return claims, " ".join(warning for bundle in bundles for warning in bundle.warnings)


@pytest.mark.parametrize(
    "content",
    [
        "\r\n".join((f"nginx: {CVE}", *LINES)).encode("utf-16"),
        f"# Nginx Request Smuggling\n- **ID:** {CVE}\n- " + "\n- ".join(LINES),
        f"# {CVE}\nProduct: nginx\n## Severity\nHigh\n## Affected versions\n>= 1.2.0, <= 1.4.2\n"
        "## Patched versions\n1.4.3",
        f"# {CVE} (High)\nLike CVE-2099-0001. nginx 1.2.0 to 1.4.2 are affected. Upgrade to nginx\n1.4.3.",
        f"# {CVE}\nThis is rated high severity. It affects nginx 1.2.0-1.4.2 and is fixed in version 1.4.3.",
        "# Fixes\n|ID|Product|Severity|Affected|Fixed|\n|-|-|-|-|-|\n|CVE-2099-0001|php|Low|8.1.0|8.1.1|\n"
        f"|{CVE}|nginx|High|1.2.0 – 1.4.2|1.4.3|",
        f"<h1>{CVE} in nginx</h1><script>Severity: low</script><dl><dt>Severity<dd>High</dl>"
        "<table><tr><th>Affected:<td><p>1.2.0-1.4.2<tr><th>Fixed<td><s>1.4.2</s> 1.4.3</table>",
        f"# {CVE}\nnginx\n\nSeverity: high\n\nAffected versions:\n- 1.2.0 to 1.3.0\n- 1.3.0 to 1.4.2\n\n"
        "Fixed in 1.4.3",
    ],
    ids=["text", "list", "sections", "sentences", "rating", "table", "html", "bullets"],
)
def test_layouts_yield_the_same_claims(content: str | bytes) -> None:
    assert read(content) == (STATED, "")


def test_pdf_yields_the_same_claims() -> None:
    assert read(pdf(f"nginx: {CVE}", *LINES, pages=2)) == (STATED, "")


@pytest.mark.parametrize(
    ("text", "warning"),
    [
        (f"{CVE} is not yet fixed in nginx 1.4.3. nginx 1.0.0 is not affected.", ""),
        (f"{CVE} and CVE-2099-0001\nSeverity: high", "unclear which vulnerability"),
        (f"{CVE} affects Apache Struts 2.0.0 through 2.5.32.", "no single product is named"),
        (f"{CVE}: nginx 1.2.0 on Ubuntu 22.04 is affected.", "follows 'Ubuntu'"),
        (f"# {CVE} in nginx\nIt affects HTTP 1.1 requests.", "follows 'HTTP'"),
        (f"# {CVE} in Drupal\nArchive_Tar through 1.4.10 allows an attack.", "follows 'Archive_Tar'"),
        (f"# {CVE} in nginx\nAffected: preceding 1.4.3", "follows 'preceding'"),
        (f"# {CVE} in nginx\nAffected: 1.2.0 until 1.4.2", "range is not understood"),
        (f"# {CVE} in nginx\nAffected: 1.2.0 <= version < 1.4.3", "range is not understood"),
        (f"# {CVE} in nginx\nAffected: 1.2.0 to 1.4.3 (exclusive)", "range is not understood"),
        (f"# {CVE} in nginx\n1.2.0 -> 1.4.2 are affected.", "range is not understood"),
        (f"{CVE}: No versions of nginx before 1.9.5 are affected.", ""),
        (f"# {CVE} in nginx\nIt affects NGINX Plus 1.2.0.", "no single product is named"),
        (f"{CVE}\nSeverity: dreadful", "'dreadful' is not an allowed value"),
    ],
)
def test_doubtful_prose_makes_no_claim(text: str, warning: str) -> None:
    claims, warnings = read(text)

    assert not claims
    assert warning in warnings


@pytest.mark.parametrize(
    ("sentence", "expected"),
    [
        ("Affected: all versions below 1.4.3", ">=0 <1.4.3"),
        ("Affected: up to 1.4.2", ">=0 <=1.4.2"),
        ("Affected: >= 1.2.0 and < 1.4.3", ">=1.2.0 <1.4.3"),
        ("Affected: 1.2.x before 1.2.9, and 1.4.x before 1.4.3", ">=1.2.0 <1.2.9 | >=1.4.0 <1.4.3"),
        ("It affects releases between 1.2.0 and 1.4.2.", ">=1.2.0 <=1.4.2"),
        ("It affects nginx: from 1.2.0 up to, but not including, 1.4.3.", ">=1.2.0 <1.4.3"),
        ("It affects every release since 1.2.0 and is fixed in 1.4.3.", ">=1.2.0 <1.4.3"),
        ("Releases prior to version 1.4.3 are vulnerable.", ">=0 <1.4.3"),
        ("A flaw in nginx 1.4.2 and earlier allows remote attackers to read files.", ">=0 <=1.4.2"),
        ("Affected: ≥ 1.2.0, ≤ 1.4.2", ">=1.2.0 <=1.4.2"),
        ("Affected: 1.2.0 — 1.2.9, 1.3.0..1.3.4, 1.4.0+", ">=1.2.0 <=1.2.9 | >=1.3.0 <=1.3.4 | >=1.4.0"),
        ("Affected: 1.4.2 and all previous versions", ">=0 <=1.4.2"),
        ("Affected: 1.2.0 onwards", ">=1.2.0"),
        ("Affected: 1.2.* before 1.2.9", ">=1.2.0 <1.2.9"),
        ("Affected: 1.2.0, fixed in 1.2.1", ">=1.2.0 <=1.2.0"),
        ("It affects nginx: from 2.0.0-M1 through 2.0.0-M9.", ">=2.0.0-M1 <=2.0.0-M9"),
        (
            "Versions Affected:\nnginx 1.4.0 to 1.4.2\nnginx 1.2.0 to 1.2.9",
            ">=1.2.0 <=1.2.9 | >=1.4.0 <=1.4.2",
        ),
        ("The resolver in nginx before 1.4.3 has a buffer overflow.", ">=0 <1.4.3"),
        ("A flaw was found in nginx versions prior to 1.4.3.", ">=0 <1.4.3"),
        ("Versions before NGINX 3.2, 2.7, and 1.9 are affected.", ">=0 <1.9 | >=2.0 <2.7 | >=3.0 <3.2"),
        ("It affects nginx prior to versions 1.5.0, 1.4.3 and 1.3.7.", ">=0 <1.3.7 | >=1.4.0 <1.4.3"),
        ("Affected: before 1.4.3 and before 1.3.7", ">=0 <1.3.7 | >=1.4.0 <1.4.3"),
        ("Affected: before 1.2.9, 1.4.0 through 1.4.2", ">=0 <1.2.9 | >=1.4.0 <=1.4.2"),
        ("Releases older than the stable nginx 1.4.3 are affected.", None),
        ("It affects all releases except 1.4.3.", None),
        ("Releases after 1.2.0 are affected.", None),
        ("It affects Windows. Install 1.4.3.", None),
        ("Affected: unknown\nFixed in 1.4.3", None),
    ],
)
def test_range_phrases(sentence: str, expected: str | None) -> None:
    claims, _ = read(f"nginx {CVE}\n\n{sentence}")

    assert [each for each in claims if "affected" in each] == (
        [f"affected nginx {expected}"] if expected else []
    )


def test_a_range_with_an_unread_remainder_is_kept_with_a_warning() -> None:
    claims, warnings = read(f"nginx {CVE}\nAffected: 1.2.0 to 1.4.2, except 1.3.5")

    assert claims == {"affected nginx >=1.2.0 <=1.4.2"}
    assert "', except 1.3.5' is not understood" in warnings


def test_backported_fixes_are_removed_from_a_prose_range() -> None:
    claims, _ = read(f"nginx {CVE}\nNot vulnerable: 1.7.1+, 1.6.2+\nVulnerable: 1.5.0-1.7.0")

    assert "affected nginx >=1.5.0 <1.6.2 | >=1.7.0 <=1.7.0" in claims


@pytest.mark.parametrize(
    ("versions", "affected", "fixes"),
    [
        ([{"version": ">= 1.2.0, < 1.4.3"}], ">=1.2.0 <1.4.3", "1.4.3"),
        ([{"version": "unspecified", "lessThan": "1.4.3"}], ">=0 <1.4.3", "1.4.3"),
        ([{"version": "NGINX Open Source versions prior to 1.4.3"}], ">=0 <1.4.3", "1.4.3"),
        ([{"version": "nginx", "lessThanOrEqual": "1.4.2"}], ">=0 <=1.4.2", ""),
        (
            [{"version": "1.2", "lessThan": "unspecified"}, {"version": "unspecified", "lessThan": "1.4.3"}],
            ">=1.2 <1.4.3",
            "1.4.3",
        ),
        ([{"version": "1.2.*", "lessThan": "1.*"}], ">=1.2.0 <2.0", ""),
        ([{"version": "1.0", "lessThan": "1.1"}, {"version": "1.1", "lessThan": "1.2"}], ">=1.0 <1.2", "1.2"),
        (
            [{"version": "1.1", "status": "unaffected"}, {"version": "1.0", "lessThanOrEqual": "1.2"}],
            ">=1.0 <1.1 | >1.1 <=1.2",
            "",
        ),
        (
            [
                {
                    "version": "1.0",
                    "lessThan": "*",
                    "changes": [{"at": "2.0", "status": "affected"}, {"at": "1.5", "status": "unaffected"}],
                }
            ],
            ">=1.0 <1.5 | >=2.0",
            "1.5",
        ),
    ],
)
def test_cve_version_entries(versions: list[dict[str, object]], affected: str, fixes: str) -> None:
    assert read(cve(*versions)) == (
        {f"affected nginx {affected}", *(f"fixed_in nginx {fix}" for fix in fixes.split())},
        "",
    )


@pytest.mark.parametrize(
    ("ecosystem", "product"), [("Bitnami", "redis"), ("PyPI", "pypi/redis"), ("Debian:12", "debian:12/redis")]
)
def test_osv_events_in_any_order_within_their_ecosystem(ecosystem: str, product: str) -> None:
    events = [{"last_affected": "3.0"}, {"fixed": "1.5"}, {"introduced": "3.0"}, {"introduced": "0"}]
    ranges = [{"type": "GIT", "events": [{"introduced": "0"}]}, {"type": "ECOSYSTEM", "events": events}]
    record = osv(affected=[{"package": {"ecosystem": ecosystem, "name": "redis"}, "ranges": ranges}])

    assert f"affected {product} >=0 <1.5 | >=3.0 <=3.0" in read(b'{"vulns": [%s]}' % record)[0]


@pytest.mark.parametrize(
    ("vector", "score"),
    [
        ("AV:N/AC:L/PR:N/UI:N/S:U/C:H/I:H/A:H", 9.8),
        ("AV:N/AC:L/PR:N/UI:R/S:C/C:L/I:L/A:N", 6.1),
        ("AV:N/AC:L/PR:L/UI:N/S:C/C:H/I:H/A:H", 9.9),
        ("AV:L/AC:H/PR:L/UI:N/S:U/C:N/I:N/A:H", 4.7),
        ("AV:N/AC:L/PR:N/UI:N/S:C/C:N/I:N/A:N", 0.0),
        ("AV:N", None),
    ],
)
def test_cvss_base_score(vector: str, score: float | None) -> None:
    assert cvss.base_score(f"CVSS:3.1/{vector}") == score


def test_a_value_outside_its_citation_is_dropped() -> None:
    (node,) = renderers.render(f"{CVE} (High)".encode(), DocumentFormat.TEXT)
    (found,) = extraction.extract(node, DocumentFormat.TEXT, load_pack(), DocumentTopic()).candidates

    bundle = extraction.validate(Bundle([replace(found, value="Low")]), node, load_pack())

    assert not bundle.candidates
    assert "does not appear at the place" in bundle.warnings[0]


def test_unreadable_documents_are_explained() -> None:
    for content, reason in (
        (pdf("text", password="secret"), "encrypted"),
        (pdf(), "no text"),
        (pdf("text", pages=501), "501 pages"),
        (b"<h1>a</h1>" * 5_001, "5001 sections"),
        (b'{"catalogVersion": "1"}', "/vulnerabilities must be a list"),
    ):
        with pytest.raises(MalformedDocument, match=reason):
            read(content)


@pytest.mark.parametrize(
    "item", ["before 1.2, ", "1.2 and before 1.3, ", "before 1.2.9, 1.3.1 and ", "1.2, and "]
)
def test_long_version_lists_do_not_backtrack_exponentially(item: str) -> None:
    with parsing():
        assert not read(f"nginx {CVE}\n{item * 40}")[0]
        assert not read(cve({"version": f"before {item * 30}"[:190] + " ! !"}))[0]


def test_runaway_parsing_is_interrupted() -> None:
    with pytest.raises(MalformedDocument, match="CPU seconds"), parsing(timedelta(seconds=0.05)):
        re.match(r"(a+)+$", "a" * 64 + "b")


@pytest.mark.parametrize(
    ("addition", "message"),
    [
        ("subjects: ['(']", "not a valid regular expression"),
        ("products: {engine: {aliases: [NGINX]}}", "also belongs to"),
        ("predicates: {a: {title: A, type: enum, policy: rank}}", "must list its allowed `values`"),
        ("predicates: {a: {title: A, type: text, policy: rank, patterns: [a]}}", "group named 'value'"),
    ],
)
async def test_invalid_packs_name_the_problem(addition: str, message: str) -> None:
    with pytest.raises(Invalid) as raised:
        await check_pack(f"extends: security\n{addition}")

    assert message in str(raised.value.fields)


async def test_built_in_pack_passes_the_checks_of_a_custom_pack() -> None:
    await check_pack(default_pack_text())

    assert load_pack(default_pack_text()) == load_pack()


def test_loading_a_stored_pack_compiles_no_pattern() -> None:
    before = compile_pattern.cache_info()

    assert load_pack(costly_pack(4)).name == "costly"
    assert compile_pattern.cache_info() == before
