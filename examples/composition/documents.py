"""Indexes a folder. Each document goes through its own pipeline, and a bad one does not stop the others."""

from pydantic import BaseModel

from runlane_sdk import Failure, PermanentError, Workflow


class Document(BaseModel):
    url: str


class Folder(BaseModel):
    documents: list[Document]


class Summary(BaseModel):
    words: int
    unreadable: list[str]


document = Workflow("document", Document)


@document.step(max_attempts=5)
def download(url: str) -> bytes:
    return f"The text of {url}".encode()


@document.step
def parse(url: str, download: bytes) -> list[str]:
    if not url.endswith(".pdf"):
        raise PermanentError("It is not a PDF.")
    return download.decode().split()


@document.step
def index(parse: list[str]) -> int:
    return len(parse)


folder = Workflow("folder", Folder)
indexed = folder.children("indexed", document, "documents", result=index, concurrency=20, tolerance="100%")


@folder.step
def summary(documents: list[Document], indexed: list[int | Failure]) -> Summary:
    outcomes = list(zip(documents, indexed, strict=True))
    return Summary(
        words=sum(outcome for _, outcome in outcomes if isinstance(outcome, int)),
        unreadable=[each.url for each, outcome in outcomes if isinstance(outcome, Failure)],
    )
