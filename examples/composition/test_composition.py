"""Run these with `pytest`. They need no server."""

from datetime import UTC, datetime

import pytest
from agent import Chat, agent, allow, refunds, think
from documents import Document, Folder, Summary, folder, summary
from pages import Progress, load, pages
from subscription import Cancellation, Plan, cancel, paid, subscription

from runlane_sdk.testing import InlineQueue

NEW_YEAR = datetime(2030, 1, 1, tzinfo=UTC)

pytestmark = pytest.mark.usefixtures("runlane_queue")


def test_import_loads_every_page() -> None:
    run = pages.start(Progress(pages=300))

    assert run.result(load).rows == 3_000
    assert run.wait().iteration == 300


def test_unreadable_document_does_not_stop_the_others() -> None:
    documents = [Document(url=url) for url in ("a.pdf", "b.png", "c.pdf")]

    assert folder.start(Folder(documents=documents)).result(summary) == Summary(words=8, unreadable=["b.png"])


def test_agent_reports_an_approved_refund() -> None:
    run = agent.start(Chat(order="7"))

    (refund,) = run.children(refunds)
    refund.approve(allow)

    assert run.result(think).answer == "About order 7: It has been refunded."


def test_agent_learns_why_a_refund_was_refused() -> None:
    run = agent.start(Chat(order="7"))

    (refund,) = run.children(refunds)
    refund.refuse(allow, "It is past the return period.")

    assert str(run.result(think).answer).endswith("refused: It is past the return period.")


@pytest.mark.parametrize(
    ("customer", "runs", "is_paid"), [("ada", 24, True), ("late", 48, True), ("broke", 3, False)]
)
def test_subscription_bills_each_period_and_retries_a_declined_card(
    runlane_queue: InlineQueue, customer: str, runs: int, *, is_paid: bool
) -> None:
    runlane_queue.freeze_time(NEW_YEAR)
    run = subscription.start(Plan(customer=customer, due=NEW_YEAR))

    for _ in range(3):
        runlane_queue.advance_time("365d")

    assert run.result(paid) is is_paid
    assert run.wait().iteration == runs


def test_cancelled_subscription_is_not_charged_again(runlane_queue: InlineQueue) -> None:
    runlane_queue.freeze_time(NEW_YEAR)
    subscription.start(Plan(customer="ada", due=NEW_YEAR))
    runlane_queue.advance_time("70d")

    run = subscription.find("ada")
    run.send(cancel, Cancellation(reason="Too expensive"), key="request-1")

    assert run.result(paid) is False
    assert run.wait().iteration == 4
