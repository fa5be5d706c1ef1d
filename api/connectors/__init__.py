"""The API for connectors, which are scan tools packaged as container images."""
