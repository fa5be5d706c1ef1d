"""The console's step graph layout and Markdown rendering."""

from uuid import uuid4

from api.console.components import Article
from api.console.step_graph import lay_out
from api.runs.schemas import Step


def test_steps_follow_their_dependencies_without_overlapping() -> None:
    common: dict[str, object] = {
        "name": "",
        "tool_id": "noop",
        "status": "waiting",
        "jobs": {},
        "opened_at": None,
        "closed_at": None,
    }
    steps = [
        Step.model_validate({**common, "step_id": str(n), "needs": [str(n // 2), str(n // 5)] if n else []})
        for n in reversed(range(60))
    ]
    graph = lay_out(steps, uuid4())
    nodes = {node.step.step_id: node for node in graph.nodes}
    assert len({(node.x // node.width, node.y // node.height) for node in graph.nodes}) == 60
    for node in graph.nodes:
        assert all(nodes[need].x + node.width < node.x for need in node.step.needs)
        assert node.x + node.width <= graph.width
        assert node.y + node.height <= graph.height


def test_articles_have_no_html_links_or_images() -> None:
    html = Article("## Title\n\n- `<b>` <i> [a](/b) ![c](/d) <http://e>").html
    assert html == (
        "<h2>Title</h2>\n<ul>\n"
        "<li><code>&lt;b&gt;</code> &lt;i&gt; [a](/b) ![c](/d) &lt;http://e&gt;</li>\n</ul>\n"
    )
