"""Tests which frames of a traceback or a stack the status shows."""

import pytest

from disttrain_operator.core.reporting.tracebacks import shorten_traceback

FILES = {
    "runpy": "<frozen runpy>",
    "runtime": "/opt/lib/disttrain_runtime/worker.py",
    "torch": "/venv/lib/python3.11/site-packages/torch/nn/module.py",
    "user": "/work/train.py",
}
FORMATS = {
    "traceback": '  File "{}", line 3, in run\n    step()\n    ^^^^^^',
    "faulthandler": '  File "{}", line 3 in run',
    "py-spy": "    run ({}:3)",
}


def format_frames(names: str, style: str = "traceback") -> str:
    return "\n".join(FORMATS[style].format(FILES[name]) for name in names.split())


@pytest.mark.parametrize("style", FORMATS)
@pytest.mark.parametrize(
    ("frames", "shown"),
    [
        ("runpy runtime user torch runtime torch", "user torch torch"),
        ("runtime torch user", "user"),
        ("runtime user runtime runtime", "user runtime"),
        ("runpy runtime torch torch", "torch torch"),
        ("runpy runtime runtime", "runtime"),
    ],
)
def test_runtime_frames_are_omitted(frames: str, shown: str, style: str) -> None:
    assert shorten_traceback(format_frames(frames, style), 2000) == format_frames(shown, style)


def test_chain_keeps_its_messages() -> None:
    chain = "Traceback (most recent call last):\n{0}\nKeyError: 1\n\nDuring handling:\n\n{0}\nValueError: a\n    b\n"
    assert shorten_traceback(chain.format(format_frames("runtime user")), 2000) == chain.format(format_frames("user"))
