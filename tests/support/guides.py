"""The Python examples of the guides."""

import re

from tests.support.paths import ROOT


def read_examples(*pages: str) -> str:
    """Join the Python blocks of pages in `docs/guides`, named without `.md`, into one module's source.

    A page's closing section "In YAML" is left out, because it has only fragments of another application.
    """
    texts = [(ROOT / f"docs/guides/{page}.md").read_text().partition("## In YAML")[0] for page in pages]
    return "\n".join(list_blocks("".join(texts)))


def list_blocks(text: str) -> list[str]:
    """Return the source of each Python block in a Markdown text."""
    return re.findall(r"^```python[^\n]*\n(.*?)^```$", text, re.DOTALL | re.MULTILINE)


def read_blocks(heading: str, language: str = "sh") -> list[str]:
    """Return the code blocks under a heading of the guide to production."""
    guide = (ROOT / "docs/guides/production.md").read_text()
    section = guide.partition(f"# {heading}\n")[2].partition("\n#")[0]
    return re.findall(rf"^```{language}\n(.*?)^```$", section, re.DOTALL | re.MULTILINE)
