"""The demo's workflows. One order survives a crash and a deployment, and another fails and is undone.

Every line that is printed comes from the API or from the books of the example's services.
"""

import shutil
import sqlite3
from collections.abc import Awaitable, Callable
from contextlib import closing
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import Final

from runlane.cli.client import ApiClient, Json, get_field
from runlane.cli.demo.polling import wait_for
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.output import note
from runlane.cli.reports import list_causes
from runlane.core.names import RUN_PREFIX
from runlane.core.processes import SOURCE_ROOT

APPLICATION: Final = "shop"
WORKFLOW: Final = "checkout"

_FILES: Final = ("shop.py", "services.py")
_NEW_FIELD: Final = 'route: str = "rail"'
_CHANGES: Final = {
    "    postcode: str\n": f"    postcode: str\n    {_NEW_FIELD}\n",
    "order.order_id, payment.charge_id)": 'order.order_id, f"{payment.charge_id} by {order.route}")',
}
"""What the deployment replaces in `services.py`."""
_EXPECTED: Final = {
    "1001": (
        "completed",
        ["reserve desk", "reserve chair", "reserve lamp", "invoice 1250", "ship ch_1001 by rail"],
    ),
    "1002": (
        "failed",
        ["reserve tea", "invoice 40", "refund ch_1002", "undo invoice 40", "undo reserve tea"],
    ),
}


@dataclass(frozen=True, slots=True)
class OrderResult:
    order_id: str
    run_id: str
    status: str
    jobs: int
    entries: list[str]
    """What the example's services have done for the order."""

    @property
    def problems(self) -> list[str]:
        status, entries = _EXPECTED[self.order_id]
        if (self.status, _group_by_step(self.entries)) == (status, _group_by_step(entries)):
            return []
        return [
            f"Order {self.order_id}: expected the status {status} and the ledger {entries}, "
            f"but got {self.status} and {self.entries}."
        ]


def _group_by_step(entries: list[str]) -> list[list[str]]:
    """Steps have a fixed order, but the elements of one step do not."""
    return [sorted(group) for _, group in groupby(entries, lambda entry: entry.rpartition(" ")[0])]


def install_example(folder: Path) -> None:
    """Copy `examples/orders` to `folder`, where its services keep their books."""
    folder.mkdir()
    for name in _FILES:
        shutil.copyfile(SOURCE_ROOT / "examples/orders" / name, folder / name)


class Shop:
    """Places orders with the example in `folder`."""

    def __init__(self, client: ApiClient, folder: Path) -> None:
        self._client = client
        self._services = folder / "services.py"
        self._books = folder / "books.sqlite"

    async def survive_crash_and_deployment(
        self, kill_worker: Callable[[], int], restart_worker: Callable[[], Awaitable[object]]
    ) -> OrderResult:
        """Complete a large order, although its worker is killed during a step, and its code then changes."""
        await wait_for("the example's worker", self._has_workflow)
        # The lock on the books holds the tasks, so that the kill is certain to interrupt them.
        with closing(sqlite3.connect(self._books, isolation_level=None)) as books:
            books.execute("BEGIN EXCLUSIVE")
            run_id = self._place("1001", {"desk": 900, "chair": 300, "lamp": 50}, "10115")
            await wait_for(
                "a task", lambda: any(each["status"] == "running" for each in self._list_tasks(run_id))
            )
            note(f"  Order 1001 reserves {len(self._list_tasks(run_id))} items in parallel.")
            note(f"    The demo kills the worker in the middle of that step: kill -9 {kill_worker()}")

        await wait_for("the approval", lambda: self._get_step(run_id, "review")["status"] != "waiting")
        attempts = [get_field(each, "attempt", int) for each in self._list_tasks(run_id)]
        if max(attempts) == 1:
            raise CommandError("The kill interrupted no task, so it proves nothing.", ExitCode.RUN_FAILED)
        note(f"    A new worker retries the step. Attempts per item: {', '.join(map(str, attempts))}.")
        note(f"    While the order waits for approval, the code changes: Order gains `{_NEW_FIELD}`.")
        await self._deploy(restart_worker)
        self._client.post(f"/v1/runs/{run_id}/steps/review/approve", {"reason": "A known customer"})
        note("    The demo approves the order, which goes on with the new code.")
        return await self._finish("1001", run_id)

    async def _deploy(self, restart_worker: Callable[[], Awaitable[object]]) -> None:
        old = self._find_current_release()
        source = self._services.read_text()
        for before, after in _CHANGES.items():
            source = source.replace(before, after)
        self._services.write_text(source)
        await restart_worker()
        await wait_for("the new release", lambda: self._find_current_release() != old)
        note(f"    The worker of {old} has stopped, and one of {self._find_current_release()} runs.")

    def _find_current_release(self) -> str:
        releases = get_field(self._client.get("/v1/releases"), "items", list[Json])
        return next(str(each["name"]) for each in releases if each["is_current"])

    async def fail_and_undo(self) -> OrderResult:
        """Place an order that cannot be shipped."""
        note("  Order 1002 has an invalid postcode, so shipping fails and earlier steps are compensated.")
        return await self._finish("1002", self._place("1002", {"tea": 40}, "none"))

    def read_books(self, order_id: str) -> list[str]:
        with closing(sqlite3.connect(self._books)) as books:
            rows = books.execute("SELECT entry FROM entries WHERE order_id = ? ORDER BY rowid", [order_id])
            return [entry for (entry,) in rows]

    def _has_workflow(self) -> bool:
        return any(each["name"] == WORKFLOW for each in self._client.items("/v1/definitions"))

    def _place(self, order_id: str, prices: dict[str, int], postcode: str) -> str:
        lines = [{"sku": sku, "price": price} for sku, price in prices.items()]
        order = {"order_id": order_id, "lines": lines, "postcode": postcode}
        started = self._client.post("/v1/runs", {"definition": WORKFLOW, "input": order}, idempotent=True)
        return str(started["run_id"])

    async def _finish(self, order_id: str, run_id: str) -> OrderResult:
        path = f"/v1/runs/{run_id}"
        self._client.post(f"{path}/steps/payment/send", {"value": {"charge_id": f"ch_{order_id}"}})
        await wait_for(f"order {order_id}", lambda: self._client.get(path)["closed_at"])
        run = self._client.get(path)
        entries = self.read_books(order_id)
        for cause in list_causes(run):
            note(f"    {cause}")
        note(f"    The run {run['status']}. Ledger: {', '.join(entries)}.")
        jobs = sum(get_field(run, "jobs", dict[str, int]).values())
        return OrderResult(order_id, run_id, str(run["status"]), jobs, entries)

    def _get_step(self, run_id: str, step_id: str) -> Json:
        steps = get_field(self._client.get(f"/v1/runs/{run_id}"), "steps", list[Json])
        return next(each for each in steps if each["step_id"] == step_id)

    def _list_tasks(self, run_id: str) -> list[Json]:
        """Return the work items of the step `reserve`."""
        items = self._client.items("/v1/work-items", {"label": RUN_PREFIX + run_id})
        return [each for each in items if "reserve" in str(each["kind"])]
