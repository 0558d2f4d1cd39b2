"""A script whose own saves take much of its time is told so once."""

import pytest

from disttrain_runtime.recovery.saving.script_save_meter import ScriptSaveMeter


def run_saves(count: int, save_seconds: float, training_seconds: float, setting: str = "saves=False") -> list[str]:
    now, messages = 0.0, []
    meter = ScriptSaveMeter(lambda: now, messages.append)
    for _ in range(count):
        now += training_seconds
        with meter.measure(setting):
            now += save_seconds
    return messages


def test_costly_saves_are_reported_once():
    (message,) = run_saves(20, 10, 90)
    assert "take 10 % of the time" in message and "set saves=False" in message


@pytest.mark.parametrize(
    "arguments",
    [(20, 10, 1000), (5, 1, 1), (1, 600, 1), (20, 10, 90, "")],
    ids=["rare", "short job", "single save", "needed"],
)
def test_other_saves_are_not_reported(arguments):
    assert not run_saves(*arguments)
