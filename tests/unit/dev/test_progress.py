import io
import re

import pytest

from dev.cluster import progress


def test_finished_step_prints_duration_and_note():
    out = io.StringIO()
    with progress.step("building", out) as current:
        current.note = "144 MB"
    assert re.match(r"  ✓ building  \d+\.\d s  144 MB", out.getvalue())


def test_failed_step_is_marked():
    out = io.StringIO()
    with pytest.raises(RuntimeError), progress.step("building", out):
        raise RuntimeError
    assert "✗ building" in out.getvalue()


def test_log_gets_periodic_lines(monkeypatch):
    monkeypatch.setattr(progress, "LOG_EVERY_SECONDS", 0.01)
    out = io.StringIO()
    with progress.step("building", out) as current:
        current.note = "12 packages"
        while "12 packages" not in out.getvalue():
            pass
    assert "\x1b" not in out.getvalue()


def test_long_line_is_truncated():
    assert len(progress.line("x", "y" * 500, 1.0)) == progress.WIDTH


def test_format_elapsed():
    assert progress.format_elapsed(8.24) == "8.2 s"
    assert progress.format_elapsed(187) == "3 min 07 s"
