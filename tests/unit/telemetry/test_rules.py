"""The Prometheus configuration, alert rules and dashboard queries, checked by promtool."""

from pathlib import Path

import pytest
import yaml

from tests.support.monitoring import PROMTOOL_REQUIRED, load_queries, run_promtool

pytestmark = PROMTOOL_REQUIRED


@pytest.mark.parametrize(
    "command",
    ["check rules alerts.yml", "test rules alerts.test.yml", "check config --syntax-only prometheus.yml"],
)
def test_promtool_accepts_the_configuration(command: str) -> None:
    run_promtool(*command.split())


def test_dashboard_queries_are_valid(tmp_path: Path) -> None:
    rules = [{"record": f"query{number}", "expr": query} for number, query in enumerate(load_queries())]
    (tmp_path / "queries.yml").write_text(yaml.safe_dump({"groups": [{"name": "queries", "rules": rules}]}))

    run_promtool("check", "rules", str(tmp_path / "queries.yml"))
