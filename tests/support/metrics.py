"""Access to the Prometheus metrics of the test process."""

from prometheus_client import REGISTRY


def metric_value(name: str, **labels: str) -> float:
    """Return the current value of a series, or 0 if it does not exist yet."""
    return REGISTRY.get_sample_value(name, labels) or 0
