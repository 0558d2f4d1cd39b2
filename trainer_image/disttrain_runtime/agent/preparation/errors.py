"""The errors with which the preparation of a job ends. Another attempt would end in the same way."""

from __future__ import annotations

from disttrain_contract.failures import FailureClass


class PreparationError(Exception):
    """The job cannot be prepared.

    Args:
        message: One line with the cause and the fix.
        output: The end of the output of the program that failed.
    """

    failure_class: FailureClass

    def __init__(self, message: str, output: str = "") -> None:
        super().__init__(message)
        self.output = output


class SourceError(PreparationError):
    """`spec.source` cannot be fetched or unpacked."""

    failure_class = FailureClass.SOURCE


class SourceChangedError(PreparationError):
    """An earlier job with other code has saved files, and `spec.checkpoint.resume` forbids using them."""

    failure_class = FailureClass.RUN_CHANGED


class PackageError(PreparationError):
    """`spec.pip` cannot be installed."""

    failure_class = FailureClass.PACKAGES


class InputError(PreparationError):
    """One of `spec.inputs` cannot be fetched."""

    failure_class = FailureClass.INPUT


class OutputError(PreparationError):
    """One of `spec.outputs` cannot be stored."""

    failure_class = FailureClass.OUTPUT
