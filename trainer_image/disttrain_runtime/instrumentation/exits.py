"""Ends the rank of a script in which the instrumentation has found a fatal problem."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from typing import NoReturn

from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Failure
from disttrain_runtime.instrumentation import records
from disttrain_runtime.rank.connection import connect


def exit_rank(failure_class: FailureClass, exit_code: int, message: str, step: int | None = None) -> NoReturn:
    """Report a failure and end the process. The script could catch an exception, or save in a `finally` block."""
    print_message(message)
    if (connection := connect()) is not None:
        failure = Failure(
            rank=records.get_rank(),
            local_rank=int(os.environ.get("LOCAL_RANK", "0")),
            exit_code=exit_code,
            failure_class=failure_class,
            message=message,
            step=step,
        )
        connection.reporter.report_failure(failure)
    os._exit(exit_code)


def print_message(message: str) -> None:
    """Print a line to stderr, after the script's pending output."""
    with suppress(Exception):
        sys.stdout.flush()
        print(f"disttrain: {message}", file=sys.stderr, flush=True)
