"""Decisions about how far to process a document, and from which of its nodes to extract claims."""

from runlane.knowledge.documents import extraction, model_extraction, renderers
from runlane.knowledge.model import (
    AFFECTED,
    ARTICLE_MARKER,
    MAX_PLANNED_NODES,
    DocumentFormat,
    IngestMode,
    MalformedDocument,
)
from runlane.knowledge.operations import LoadedDocument, LoadedRevision, Plan, Triage
from runlane.knowledge.pack import load_pack


def triage(document: LoadedDocument) -> Triage:
    """Detect a document's format, and decide whether to skip it, make it searchable or also extract facts.

    The user's choice is followed if there is one. Otherwise the default for the format applies. As an
    exception, a document is only made searchable if its facts cannot be extracted without the language model
    and too few of today's tokens are left.
    """
    environment, pack = document.environment, load_pack(document.environment.pack)
    kind = renderers.detect_format(document.content, document.uri)

    def skip(reason: str) -> Triage:
        return Triage(document.id, None, IngestMode.SKIP, reason)

    if kind is None:
        return skip(
            "Unsupported format. Use CVE 5, OSV, KEV or claims JSON, Markdown, HTML, PDF or text. "
            "Load public feeds with `runlane advisory sync --from`."
        )
    mode = document.requested_mode or pack.modes.get(kind, IngestMode.GRAPH)
    if mode is IngestMode.SKIP:
        return skip(f"The advisory pack is set to skip {kind} documents.")
    if kind.is_structured:
        return Triage(document.id, kind, mode)
    nodes = renderers.render(document.content, kind)
    if any(ARTICLE_MARKER in node.text for node in nodes):
        return skip("This is a generated wiki article, which cannot be used as evidence.")
    if environment.model and mode is IngestMode.GRAPH:
        topic, tokens = extraction.find_topic(nodes, pack), 0
        for node in nodes:
            bundle = extraction.extract(node, kind, pack, topic)
            if bundle.candidates:
                return Triage(document.id, kind, mode)
            questions = model_extraction.build_questions(node, pack, topic, bundle)
            tokens += sum(each.estimated_tokens for each in questions)
        if tokens > environment.tokens_left:
            reason = (
                "Indexed for search only, without extracting facts: "
                f"{_shortfall(tokens, environment.tokens_left)} Upgrade it later."
            )
            return Triage(document.id, kind, IngestMode.RETRIEVAL, reason)
    return Triage(document.id, kind, mode)


def plan(revision: LoadedRevision) -> Plan:
    """Select the sections of a document from which facts can be extracted.

    Some sections can be understood only with the language model. If today's remaining tokens do not cover all
    of those sections, the model is not used for any of them.

    Raises:
        MalformedDocument: Too many sections were selected, or the document replaces an earlier version but
            names no advisory. Such a replacement is probably an error page.
    """
    environment, pack = revision.environment, load_pack(revision.environment.pack)
    topic = extraction.find_topic(list(revision.nodes.values()), pack)
    model, tokens, warnings = environment.model, 0, []
    readable, questioned, mentioned, with_range = set(), set(), set(), set()
    for node_id, node in revision.nodes.items():
        bundle = extraction.extract(node, revision.format, pack, topic)
        if bundle.candidates or bundle.warnings or bundle.aliases:
            readable.add(node_id)
        if node.data is None:
            mentioned |= extraction.find_subjects(node.text, pack)
            with_range |= {each.subject for each in bundle.candidates if each.predicate == AFFECTED}
        for each in model_extraction.build_questions(node, pack, topic, bundle) if model else ():
            questioned.add(node_id)
            tokens += each.estimated_tokens
    # A record has its own ID, so it may legitimately make no claims.
    has_record = revision.format in (DocumentFormat.CVE, DocumentFormat.OSV) and bool(revision.nodes)
    if revision.replaces_claims and not (has_record or readable or mentioned):
        raise MalformedDocument(
            "The new version of the document was rejected because it names no advisory ID (such as a CVE "
            "ID). The content may be truncated or an error page. The earlier version stays in use until you "
            "delete this file or URL from the advisory store."
        )
    if AFFECTED in pack.predicates and (unmatched := sorted(mentioned - with_range)):
        warnings.append(f"No affected versions were recognized for {', '.join(unmatched)}.")
    if tokens > environment.tokens_left:
        warnings.append(f"Read without the model: {_shortfall(tokens, environment.tokens_left)}")
        model, questioned = None, set()
    selected = sorted(readable | questioned)
    if len(selected) > MAX_PLANNED_NODES:
        raise MalformedDocument(
            f"{len(selected)} sections of the document contain facts to extract, but the limit is "
            f"{MAX_PLANNED_NODES}. Split the document."
        )
    return Plan(
        revision.doc_id,
        revision.generation,
        revision.format,
        pack.digest,
        model,
        tokens,
        topic,
        selected,
        warnings,
    )


def _shortfall(needed: int, left: int) -> str:
    return f"the model needs about {needed} tokens, but {left} remain in today's budget."
