"""The advisory pipeline, which extracts facts from security advisories and finds vulnerable services.

`handlers` is the entry point. It parses advisories in handler processes, and the queue worker stores the
results. Both use the stages in `documents`. The API uses `service`.

Public data takes a shorter path, through `feeds`. `exposures` compares both with each service's software.

Terms:
    subject: The topic of a fact, such as a CVE.
    predicate: A kind of fact, such as the severity or the affected versions.
    claim: One document's value for a predicate of a subject. Until it is validated, it is a candidate.
    slot: The row that groups the claims about one fact and stores their reconciled value.
    pack: A workspace's YAML definition of subjects, products and predicates.
    model: The optional language model.
    document: One version of a file or URL. It is split into a tree of sections, called nodes.
    extraction: Finding the claims in a document.
    bundle: The validated claims or metadata from one part of a document.
    patch: A manual correction.
"""
