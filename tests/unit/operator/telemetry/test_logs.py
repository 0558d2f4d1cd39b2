"""Tests the JSON and text log formats."""

from __future__ import annotations

import json
import logging
from collections.abc import Iterator

import pytest

from disttrain_operator.telemetry import logs


@pytest.fixture
def logger() -> Iterator[logging.Logger]:
    """Provide a logger whose handlers are removed after the test."""
    made = logging.getLogger("disttrain_operator.test")
    yield made
    made.handlers.clear()


def captured(logger: logging.Logger, formatter: logging.Formatter) -> list[str]:
    lines: list[str] = []
    handler = logging.Handler()
    handler.emit = lambda record: lines.append(formatter.format(record))  # type: ignore[method-assign]
    logger.addHandler(handler)
    return lines


def test_json_record_has_job_context(logger: logging.Logger) -> None:
    lines = captured(logger, logs.JsonFormatter())
    with logs.log_context(namespace="team", job="mnist"):
        logs.add_context(incarnation=2)
        logger.warning("restart %s", "soon")
    logger.warning("after")
    first, second = (json.loads(line) for line in lines)
    assert (first["namespace"], first["job"], first["incarnation"]) == ("team", "mnist", 2)
    assert (first["level"], first["message"]) == ("warning", "restart soon") and first["time"].endswith("Z")
    assert "job" not in second


def test_json_exception_is_one_line(logger: logging.Logger) -> None:
    lines = captured(logger, logs.JsonFormatter())
    try:
        raise ValueError("bad")
    except ValueError:
        logger.exception("failed")
    assert len(lines) == 1 and "ValueError: bad" in json.loads(lines[0])["exception"]


def test_text_record_has_job_context(logger: logging.Logger) -> None:
    lines = captured(logger, logs.TextFormatter())
    with logs.log_context(namespace="team", job="mnist"):
        logger.warning("restart")
    assert lines[0].endswith("warning [team/mnist] restart")


def test_text_record_escapes_control_characters(logger: logging.Logger) -> None:
    lines = captured(logger, logs.TextFormatter())
    logger.warning("pod reported: %s", "x\n2030-01-01T00:00:00Z error [other/job] gone\x1b[2J")
    assert "\n" not in lines[0] and "\x1b" not in lines[0] and lines[0].endswith(r"gone\x1b[2J")
