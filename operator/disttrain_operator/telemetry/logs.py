"""Configures logging as one JSON or text line per record, and adds the job's name to records from a reconcile."""

from __future__ import annotations

import json
import logging
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import UTC, datetime
from typing import Any, override

_context: ContextVar[dict[str, Any] | None] = ContextVar("log_context", default=None)

_VERBOSE_LOGGERS = ("kopf", "aiohttp", "asyncio")
"""These log every connection at INFO, so only their warnings are shown."""

_REPETITIVE_LOGGERS = ("kopf._core.reactor.orchestration", "kopf._core.reactor.running")
"""These log a fatal watch error repeatedly, with tracebacks. `main` logs it once."""


@contextmanager
def log_context(**fields: Any) -> Iterator[None]:
    """Add fields to every record that is logged inside the block."""
    token = _context.set({**(_context.get() or {}), **fields})
    try:
        yield
    finally:
        _context.reset(token)


def add_context(**fields: Any) -> None:
    """Add fields for the rest of the enclosing `log_context` block."""
    if (context := _context.get()) is not None:
        context.update(fields)


def configure(level: str, log_format: str) -> None:
    """Send the root logger to stderr in the format "json" or "text"."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(JsonFormatter() if log_format == "json" else TextFormatter())
    logging.basicConfig(level=level.upper(), handlers=[handler], force=True)
    if level.lower() != "debug":
        for name in _VERBOSE_LOGGERS:
            logging.getLogger(name).setLevel(logging.WARNING)
        for name in _REPETITIVE_LOGGERS:
            logging.getLogger(name).setLevel(logging.CRITICAL)


def _get_fields(record: logging.LogRecord) -> dict[str, Any]:
    at = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    fields = {"time": at, "level": record.levelname.lower(), "logger": record.name, "message": record.getMessage()}
    return fields | (_context.get() or {})


_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f]")
"""Control characters. A message can contain text from a pod, which must not forge a line or control a terminal."""


def _escape(match: re.Match[str]) -> str:
    return repr(match[0])[1:-1]


class JsonFormatter(logging.Formatter):
    """Formats a record as JSON with the time, level, logger and message, and the fields of `log_context`."""

    @override
    def format(self, record: logging.LogRecord) -> str:
        fields = _get_fields(record)
        if record.exc_info:
            fields["exception"] = self.formatException(record.exc_info)
        return json.dumps(fields, default=str)


class TextFormatter(logging.Formatter):
    """Formats a record as `time level [namespace/job] message`, followed by any traceback."""

    @override
    def format(self, record: logging.LogRecord) -> str:
        fields = _get_fields(record)
        job = f" [{fields['namespace']}/{fields['job']}]" if "job" in fields else ""
        line = f"{fields['time']} {fields['level']:7}{job} {_CONTROL.sub(_escape, fields['message'])}"
        return f"{line}\n{self.formatException(record.exc_info)}" if record.exc_info else line
