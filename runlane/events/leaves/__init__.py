"""The branches of the event catalog, grouped by domain. Source: Event bridge, Domains in the catalog."""
