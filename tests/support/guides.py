"""The Python examples of the guides."""

import re

from tests.support.paths import ROOT


def read_examples(*pages: str) -> str:
    """Join the Python blocks of pages in `docs/guides`, named without `.md`, into one module's source.

    A page's closing section "In YAML" is left out, because it has only fragments of another application.
    """
    texts = [(ROOT / f"docs/guides/{page}.md").read_text().partition("## In YAML")[0] for page in pages]
    return "\n".join(re.findall(r"^```python\n(.*?)^```$", "".join(texts), re.DOTALL | re.MULTILINE))
