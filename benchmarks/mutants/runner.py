"""Runs the tests that cover each mutant, until one of them fails.

The tests are collected once. A fork then replaces the code of the changed function, and runs them again. Only a change
of code that runs during the import needs a new pytest process, which gets a changed copy of the operator.
"""

from __future__ import annotations

import gc
import os
import resource
import shutil
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import CodeType, FunctionType

import coverage
import pytest
from _pytest.runner import runtestprotocol

from benchmarks.mutants.draw import Mutant
from dev.access import REPOSITORY

SOURCE_ROOT = REPOSITORY / "operator"
CPU_SECONDS = 60
"""The limit of the tests of one mutant, at which it counts as caught in an endless loop."""
_OPTIONS = ("-qx", "--tb=line", "-pno:cacheprovider", "-pno:logging", "-Wignore", "-m", "not slow and not release")


def find_survivors(mutants: Sequence[Mutant], selection: Sequence[str]) -> list[Mutant]:
    """Return the mutants with which all selected tests pass. Raises SystemExit if a test fails without any."""
    os.environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"  # They are not needed, and would slow down each test.
    plugin = _MutationLoop(mutants)
    if pytest.main([*_OPTIONS, "-s", *selection], [plugin]):
        raise SystemExit("The tests fail without any mutation.")
    return plugin.survivors


class _MutationLoop:
    """A pytest plugin that runs all tests to measure their coverage, and then some of them for each mutant."""

    def __init__(self, mutants: Sequence[Mutant]) -> None:
        self.survivors: list[Mutant] = []
        self._mutants = mutants

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if session.testsfailed:
            pytest.exit("the tests cannot be collected", pytest.ExitCode.TESTS_FAILED)
        items = {item.nodeid: item for item in session.items}
        data, seconds = self._measure(session.items)
        functions = defaultdict(list)
        gc.unfreeze()  # The tests freeze what they have imported, which hides it from `get_objects`.
        for each in gc.get_objects():
            if type(each) is FunctionType:
                functions[each.__code__.co_filename].append(each)
        gc.freeze()
        files = sorted({str(item.path) for item in session.items})
        for mutant in self._mutants:
            by_line = data.contexts_by_lineno(str(mutant.path))
            covering = {test for line in mutant.list_statement_lines() for test in by_line.get(line, ())}
            tests = sorted(covering, key=lambda test: (mutant.path.stem not in test, seconds[test]))
            if mutant.is_in_function_body():
                is_caught = _fails_in_fork(mutant, functions[str(mutant.path)], [items[test] for test in tests])
            else:
                likely = [file for file in files if mutant.path.stem in Path(file).name]
                others = [file for file in files if file not in likely]
                is_caught = any(_fails_in_copy(mutant, part) for part in (likely, others) if part)
            if not is_caught:
                self.survivors.append(mutant)
            print(f"{'caught' if is_caught else 'survived'}, line {mutant.line} of {mutant.describe()}", flush=True)
        return True

    def _measure(self, items: Sequence[pytest.Item]) -> tuple[coverage.CoverageData, dict[str, float]]:
        """Return the lines and the CPU seconds of each test."""
        paths = [str(mutant.path) for mutant in self._mutants]
        measurement = coverage.Coverage(data_file=None, config_file=False, include=paths)
        measurement.set_option("run:core", "ctrace")  # The default core reports a line only for its first test.
        seconds = {}
        with measurement.collect():
            for item in items:
                measurement.switch_context(item.nodeid)
                start = time.process_time()
                if _fails(item):
                    pytest.exit(f"{item.nodeid} fails", pytest.ExitCode.TESTS_FAILED)
                seconds[item.nodeid] = time.process_time() - start
        return measurement.get_data(), seconds


def _fails(item: pytest.Item) -> bool:
    return any(report.failed for report in runtestprotocol(item, log=False))


def _limit_cpu() -> None:
    resource.setrlimit(resource.RLIMIT_CPU, (CPU_SECONDS, CPU_SECONDS))


def _fails_in_fork(mutant: Mutant, functions: Sequence[FunctionType], tests: Sequence[pytest.Item]) -> bool:
    module = compile(mutant.apply(), str(mutant.path), "exec", dont_inherit=True)
    changed = {(code.co_qualname, code.co_firstlineno): code for code in _list_code(module)}
    sys.stdout.flush()
    if child := os.fork():
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        if code == pytest.ExitCode.INTERNAL_ERROR:
            raise RuntimeError(f"cannot run the tests with {mutant.describe()}")
        return code != 0
    code = pytest.ExitCode.INTERNAL_ERROR
    try:
        _limit_cpu()
        for function in functions:
            if "<" not in function.__code__.co_qualname:  # Inner functions are created again by their outer ones.
                function.__code__ = changed[function.__code__.co_qualname, function.__code__.co_firstlineno]
        code = int(any(map(_fails, tests)))
    finally:
        os._exit(code)


def _list_code(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _list_code(constant)


def _fails_in_copy(mutant: Mutant, selection: Sequence[str]) -> bool:
    with tempfile.TemporaryDirectory() as folder:
        copy = shutil.copytree(SOURCE_ROOT, Path(folder, "operator"))
        (copy / mutant.path.relative_to(SOURCE_ROOT)).write_text(mutant.apply())
        command = [sys.executable, "-m", "pytest", *_OPTIONS, f"-opythonpath={copy} . trainer_image", *selection]
        return subprocess.run(command, stdout=subprocess.DEVNULL, preexec_fn=_limit_cpu, check=False).returncode != 0
