"""A run's page shows the size and the beginning of a large value, and lets a member download it."""

import pytest

from tests.support.console.client import ConsoleClient, links_of, text_of
from tests.support.registry.manual_runs import Flow

pytestmark = pytest.mark.integration

TEXT = "<b>Dear Ada</b> " + "and so on " * 30_000
DOWNLOADS = "a[href*='/values/']"


async def test_large_input_and_signal_are_described_and_downloaded(
    flow: Flow, console: ConsoleClient
) -> None:
    await flow.save("letter", {"reply": {"run": "receive", "config": {"timeout": "1h"}}})
    await flow.start_saved("letter", order=7, body=TEXT)
    await flow.post("steps/reply/send", value=[TEXT, "end"])
    await flow.advance()

    page = await console.open(f"/runs/{flow.id}/steps/reply")
    text = text_of(page)

    assert len(page.text) < 100_000
    assert '"body": "(300 kB)"' in text
    assert 'Download input.body (300 kB) "<b>Dear Ada</b> and so on' in text
    assert "Edit input" not in text
    assert [(await console.open(path)).json() for path in links_of(page, DOWNLOADS)] == [[TEXT, "end"], TEXT]
