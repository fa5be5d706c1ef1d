import tempfile
from pathlib import Path
from uuid import UUID

from pydantic import BaseModel

from runlane_sdk import Snooze, Workflow, current_step


class Export(BaseModel):
    pages: int = 200


workflow = Workflow("poll", Export)


@workflow.step
def request(pages: int) -> None:
    start_export(current_step().run_id, pages)


@workflow.step(needs=[request])
def ready() -> None:
    if count_missing_pages(current_step().run_id):
        raise Snooze("1s", limit="1h")


@workflow.step(needs=[ready])
def download(pages: int) -> str:
    return f"Downloaded {pages} pages"


# A stand-in for a slow service. It finishes one page whenever it is asked.


def start_export(export_id: UUID, pages: int) -> None:
    Path(tempfile.gettempdir(), f"export-{export_id}").write_text(str(pages))


def count_missing_pages(export_id: UUID) -> int:
    export = Path(tempfile.gettempdir(), f"export-{export_id}")
    missing = max(int(export.read_text()) - 1, 0)
    export.write_text(str(missing))
    return missing
