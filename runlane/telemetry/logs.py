"""Logging to standard error, in the same format for structlog and the standard `logging` module.

Credentials are masked just before each entry is formatted. Call `configure` once at startup, and disable the
logging setup of libraries such as uvicorn.
"""

import logging
import re
import sys
from collections.abc import Iterator
from types import TracebackType
from typing import Final

import structlog
from structlog.typing import EventDict, Processor, WrappedLogger

from runlane.core.redaction.event_data import RedactionStage, count_redactions
from runlane.core.redaction.scrub import scrub_text, scrub_with_paths

MAX_FRAMES: Final = 40
"""Only this many innermost frames of a traceback are logged."""

MAX_CAUSES: Final = 8
"""The maximum number of exceptions logged from one chain or group."""

QUIET_LOGGERS: Final = ("asyncio", "httpx2", "httpcore2", "mcp", "uvicorn.access")
"""Third-party loggers that are limited to warnings and errors."""

_CONTROL: Final = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")


def configure(log_format: str, level: str) -> None:
    """Configure logging for the process. `log_format` is `console` or `json`."""
    is_json = log_format == "json"
    shared: list[Processor] = [
        structlog.contextvars.merge_contextvars,
        structlog.stdlib.add_log_level,
        structlog.stdlib.add_logger_name,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
    ]
    structlog.configure(
        processors=[
            structlog.stdlib.filter_by_level,
            *shared,
            structlog.stdlib.ProcessorFormatter.wrap_for_formatter,
        ],
        wrapper_class=structlog.stdlib.BoundLogger,
        logger_factory=structlog.stdlib.LoggerFactory(),
        cache_logger_on_first_use=True,
    )
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            foreign_pre_chain=[*shared, structlog.stdlib.ExtraAdder()],
            processors=[
                structlog.stdlib.ProcessorFormatter.remove_processors_meta,
                render_exception,
                *([] if is_json else [replace_control_characters]),
                scrub_event,
                _renderer(is_json=is_json),
            ],
        )
    )
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(level.upper())
    for name in QUIET_LOGGERS:
        logging.getLogger(name).setLevel(max(logging.WARNING, root.level))


def _renderer(*, is_json: bool) -> Processor:
    if is_json:
        return structlog.processors.JSONRenderer()
    return structlog.dev.ConsoleRenderer(
        colors=sys.stderr.isatty(), exception_formatter=structlog.dev.plain_traceback
    )


def render_exception(_logger: WrappedLogger, _method: str, event: EventDict) -> EventDict:
    """Render `exc_info` with module names and line numbers, but no source, file paths or local values."""
    info = event.pop("exc_info", None)
    error = sys.exc_info()[1] if info is True else info[1] if isinstance(info, tuple) else info
    if isinstance(error, BaseException):
        event["exception"] = "\n".join(_format_exception(error))
    return event


def replace_control_characters(_logger: WrappedLogger, _method: str, event: EventDict) -> EventDict:
    """Replace control characters in a log entry, so that a scanned host cannot inject terminal commands."""
    for name, value in event.items():
        if isinstance(value, str):
            event[name] = _CONTROL.sub("\ufffd", value)
    return event


def scrub_event(_logger: WrappedLogger, _method: str, event: EventDict) -> EventDict:
    """Drop fields with credential-like names and mask credentials in the remaining values."""
    result = scrub_with_paths(event)
    fields = result.value if isinstance(result.value, dict) else {}
    scrubbed = {
        name: scrub_text(value) if isinstance(value, str) else value for name, value in fields.items()
    }
    masked = len(result.masked) + sum(text != fields[name] for name, text in scrubbed.items())
    count_redactions(RedactionStage.LOG, dropped=len(result.dropped), masked=masked)
    return dict(scrubbed)


def _format_exception(error: BaseException) -> Iterator[str]:
    shown = 0
    waiting: list[tuple[str, BaseException]] = [("", error)]
    while waiting and shown < MAX_CAUSES:
        relation, current = waiting.pop(0)
        shown += 1
        yield f"{relation}{type(current).__module__}.{type(current).__qualname__}: {current}"
        yield from _format_frames(current.__traceback__)
        if isinstance(current, BaseExceptionGroup):
            waiting += [("with ", inner) for inner in current.exceptions]
        if current.__cause__ is not None:
            waiting.append(("from ", current.__cause__))
        elif current.__context__ is not None and not current.__suppress_context__:
            waiting.append(("while handling ", current.__context__))


def _format_frames(traceback: TracebackType | None) -> Iterator[str]:
    frames: list[str] = []
    while traceback is not None:
        frame = traceback.tb_frame
        module = frame.f_globals.get("__name__", "?")
        frames.append(f"  {module}:{traceback.tb_lineno} in {frame.f_code.co_qualname}")
        traceback = traceback.tb_next
    if len(frames) > MAX_FRAMES:
        yield "  …"
    yield from frames[-MAX_FRAMES:]
