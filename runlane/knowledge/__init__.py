"""The knowledge pipeline: documents become cited claims, reconciled facts, articles and exposures.

`handlers` is the entry point. It parses documents in handler processes, using `readers`, `renderers` and
`extraction`. The queue worker stores the results through `ingestion`, `claims`, `truth`, `patches`, `wiki`
and `maintenance`. The API uses `service`, `queries` and `exposures`.
"""
