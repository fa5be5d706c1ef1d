"""The console's step graph layout, service rows and schedule presets."""

from datetime import time
from uuid import uuid4

import pytest

from api.console.formatting import mark_code
from api.console.forms import Field, name_fields
from api.console.graph_layout import lay_out
from api.console.schedule_presets import PRESETS, from_cron, to_cron
from runlane.core.read_models import from_json
from runlane.registry.inspection.queries import Step
from runlane.scanning.tools.products import merge_labels, omit_binary


def test_backticks_become_code_and_the_rest_is_escaped() -> None:
    assert mark_code("<b> `a<b`") == "&lt;b&gt; <code>a&lt;b</code>"


def test_steps_follow_their_dependencies_without_overlapping() -> None:
    common: dict[str, object] = {
        "name": "",
        "tool_id": "noop",
        "status": "waiting",
        "jobs": {},
        "display_status": "not_started",
        "status_text": "",
        "waits_until": None,
        "condition": "always",
        "is_pivot": False,
        **dict.fromkeys(("task", "for_each", "message", "result", "copied_from", "settlement")),
        **dict.fromkeys(("workflow", "unless")),
        "opened_at": None,
        "closed_at": None,
    }
    steps = [
        from_json(Step, {**common, "step_id": str(n), "needs": [str(n // 2), str(n // 5)] if n else []})
        for n in reversed(range(60))
    ]
    graph = lay_out(steps, uuid4())
    nodes = {node.step.step_id: node for node in graph.nodes}
    assert len({(node.x // node.width, node.y // node.height) for node in graph.nodes}) == 60
    for node in graph.nodes:
        assert all(nodes[need].x + nodes[need].width < node.x for need in node.step.needs)
        assert node.x + node.width <= graph.width
        assert node.y + node.height <= graph.height


@pytest.mark.parametrize("preset", PRESETS)
def test_a_preset_is_recognized_in_its_cron_expression(preset: str) -> None:
    assert from_cron(to_cron(preset, time(7, 5))) == (preset, "07:05")


@pytest.mark.parametrize("cron", ["*/5 2 * * *", "0 2,14 * * *", "0 2 15 * *", "@daily"])
def test_other_cron_expressions_have_no_preset(cron: str) -> None:
    assert from_cron(cron) is None


def test_software_is_listed_once_with_its_version() -> None:
    labels = [None, "Nginx", "nginx 1.22.1", "nginx 1.22.1", "jQuery", "jQuery UI 1.13"]

    assert merge_labels(labels) == ["nginx 1.22.1", "jQuery", "jQuery UI 1.13"]


def test_only_text_banners_are_listed() -> None:
    text = ["220-a\r\n220 b", r"220-a\x0D\x0A220 b"]
    binary = ["J\ufffd\ufffd\ufffd\n8.0.36", r"J\x00\x00\x00\x0A8.0.36"]

    assert [omit_binary(banner) for banner in (*text, *binary)] == [*text, None, None]


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        ("To allow that, add --intrusive, or wait.", "To allow that, add “Intrusive scan”, or wait."),
        ("Name the pivot with `--pivot ship`.", "Name the pivot with “Repeat pivots”."),
        ("Expected a number. `--input a:=VALUE` gives JSON", "Expected a number"),
        ("Use `runlane scan --intrusive`.", None),
        ("Host '--intrusive' is not valid.", None),
        ("Start a worker with its module in --app.", None),
    ],
)
def test_flags_in_an_error_become_the_fields_of_its_form(message: str, expected: str | None) -> None:
    fields = [Field("intrusive", "Intrusive scan"), Field("pivots", "Repeat pivots")]

    assert name_fields(message, fields) == (expected or message)
