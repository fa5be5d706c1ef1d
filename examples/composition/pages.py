"""Imports a catalog page by page. Each page is one run, so a crash repeats at most one page."""

from pydantic import BaseModel

from runlane_sdk import Workflow


class Progress(BaseModel):
    pages: int = 300
    cursor: int = 0
    rows: int = 0


pages = Workflow("pages", Progress)


def fetch(cursor: int) -> list[str]:
    """Stands for a paginated API."""
    return [f"product {cursor}-{number}" for number in range(10)]


@pages.step
def load(progress: Progress) -> Progress:
    products = fetch(progress.cursor)
    return Progress(pages=progress.pages, cursor=progress.cursor + 1, rows=progress.rows + len(products))


@pages.repeat(burst=10_000)
def more(load: Progress) -> Progress | None:
    return load if load.cursor < load.pages else None
