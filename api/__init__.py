"""The HTTP interface: REST under `/v1`, with one package per resource."""
