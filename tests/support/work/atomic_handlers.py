"""A handler that fetches a document from the worker and commits a reversed copy."""

from dataclasses import dataclass

from runlane_sdk import Function, HandlerContext, Payload, WorkKind, Writer, handler


class Copy(Payload):
    name: str


@dataclass
class Document:
    name: str
    body: bytes


COPY = WorkKind(name="copy", payload=Copy)
LOAD = Function("load", Copy, Document)
SAVE = Writer("save", Document)


@handler(COPY)
async def copy(context: HandlerContext[Copy]) -> None:
    document = await context.call(LOAD, context.item.payload)
    context.commit(SAVE, Document(document.name, document.body[::-1]))
    if document.name == "handler_raises":
        raise ValueError("raised after commit()")
