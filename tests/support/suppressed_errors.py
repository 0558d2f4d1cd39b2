"""A pytest plugin that fails a test during which `guard` or `guarded` has suppressed an exception.

The pytest process and all its descendants append such exceptions to one file. Pods cannot reach that file, so the
cluster's fixtures pass their output to `record_from_output`. A test declares the exceptions that it causes with
`@pytest.mark.suppresses("PATTERN")`.
"""

from __future__ import annotations

import json
import os
import re
import tempfile
from collections.abc import Generator
from pathlib import Path

import pytest

from disttrain_runtime.rank.features import ERROR_FILE_VARIABLE

_MESSAGE = re.compile(r"^.* is off: \w+: .* \([^\s:]+:\d+\)", re.MULTILINE)
"""Only the reason that describes an exception starts with a type and ends with a location."""


def get_environment() -> dict[str, str]:
    """Return the variables for a process that does not inherit the test's environment."""
    return {ERROR_FILE_VARIABLE: os.environ[ERROR_FILE_VARIABLE]}


def record_from_output(output: str) -> None:
    """Record the suppressed exceptions that a log or a status message mentions."""
    with Path(os.environ[ERROR_FILE_VARIABLE]).open("a") as file:
        file.writelines(json.dumps(message) + "\n" for message in _MESSAGE.findall(output))


def pytest_configure(config: pytest.Config) -> None:
    # All tests share the file, because fork servers and shared fixtures keep the environment of an earlier test.
    descriptor, name = tempfile.mkstemp(prefix="disttrain-suppressed-")
    os.close(descriptor)
    os.environ[ERROR_FILE_VARIABLE] = name
    config.add_cleanup(Path(name).unlink)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None, None, None]:
    try:
        yield
    finally:
        file = Path(os.environ[ERROR_FILE_VARIABLE])
        if lines := file.read_text().splitlines():
            file.write_text("")
    patterns = [pattern for marker in item.iter_markers("suppresses") for pattern in marker.args]
    errors = dict.fromkeys(map(json.loads, lines))
    if unexpected := [error for error in errors if not any(re.search(pattern, error) for pattern in patterns)]:
        advice = "The runtime suppressed these exceptions. Fix them, or declare them with @pytest.mark.suppresses."
        pytest.fail("\n\n".join([advice, *unexpected]), pytrace=False)
