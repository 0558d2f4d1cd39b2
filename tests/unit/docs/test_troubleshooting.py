"""docs/troubleshooting.md explains every reason that a condition or an event can have.

Reasons are plain strings, and reach the status through many functions. So every string constant in upper camel case
counts as a reason if it is in a module that makes or reports decisions, unless it is listed here as something else.
"""

from __future__ import annotations

import ast
import re
from pathlib import Path

from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import LOST_OUTPUT_REASONS, RESULT_NOT_STORED
from disttrain_operator.core.conditions import UPDATING, UPLOAD_BLOCKED, UPLOADING, ConditionType, WarningType
from support.documentation import DOCS, ROOT

OPERATOR = ROOT / "operator" / "disttrain_operator"
RUNTIME = ROOT / "trainer_image" / "disttrain_runtime"
SOURCES = [
    *(path for path in (OPERATOR / "core").rglob("*.py") if path.name not in ("conditions.py", "bugs.py")),
    OPERATOR / "reconciler.py",
    *(path for path in (RUNTIME / "task" / "checkpoint").glob("*.py") if path.name != "__init__.py"),
    *(path for path in (RUNTIME / "checkpoint").rglob("*.py") if path.name != "__init__.py"),
    RUNTIME / "optional" / "bucket" / "conflicts.py",
    RUNTIME / "task" / "loop" / "early_stop.py",
    RUNTIME / "task" / "strategies" / "privacy" / "budget.py",
]
NOT_REASONS = {
    "True", "False",
    # Values of the spec.
    "All", "Always", "Fail", "Ignore", "None", "RestartGroup", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod",
    # Values of other status fields.
    "Failed", "Resizing", "Stuck", "Succeeded", "Task", "Trainer", "Lightning",
    "Loop", "Script", "Expected", "Retried", "Rejected", "Records",
    # The kinds of repetition of a training call.
    "Search", "UnnamedLoop",
    # The responses, symptoms, conclusions, verdicts and evidence of the escalation.
    "Warn", "RestartRanks", "ReplacePods", "LeaveNode",
    "Bug", "Error", "Exception", "HungMount", "LongPause", "Pause", "Slowness", "WrongState",
    "Retry", "Tolerate", "Pod", "Program", "Transient", "Confirmed", "Left", "Suspected", "Withdrawn",
    # The rows of the table of evidence, and a state of the preflight check.
    "CutLink", "Deadlock", "HungRank", "LostPods", "Mismatch", "Overdue", "Requested",
    # What a start does with a stored state.
    "BeginAgain", "Continue", "Refuse", "TakeSettings",
    # Words in the status of claims and pods.
    "Bound", "Mi", "StorageClass", "ContainerCannotRun", "OOMKilled", "StartError",
    # The kubelet's rarer reasons, which Kubernetes documents, and a reason that only earlier releases have written.
    "CrashLoopBackOff", "CreateContainerError", "ErrImageNeverPull", "FailedAttachVolume", "FailedCreatePodSandBox",
    "ImageInspectError", "InvalidImageName", "RegistryUnavailable", "SignatureValidationFailed", "NoProgress",
    # Reasons in the status of Kueue's Workloads.
    "Recovered", "Started", "WaitForRecovery", "WorkloadSliceReplaced",
    # Exported classes.
    "StoredFile",
    # Exceptions of storage libraries.
    "ConnectTimeoutError", "ConnectionClosedError", "CredentialRetrievalError", "EndpointConnectionError",
    "FSTimeoutError", "NoCredentialsError", "PartialCredentialsError", "ReadTimeoutError", "TokenRetrievalError",
}  # fmt: skip
KUBELET_REASONS = {"CreateContainerConfigError", "ErrImagePull", "ImagePullBackOff"}
"""The common ones of the reasons that the operator only passes on."""


def find_names(path: Path) -> set[str]:
    constants = (node.value for node in ast.walk(ast.parse(path.read_text())) if isinstance(node, ast.Constant))
    return {value for value in constants if isinstance(value, str) and re.fullmatch(r"[A-Z]+[a-z][A-Za-z]*", value)}


def test_page_lists_exactly_the_reasons_in_the_source() -> None:
    reasons = (set().union(*map(find_names, SOURCES)) - NOT_REASONS) | set(FailureClass) | KUBELET_REASONS
    reasons |= {*LOST_OUTPUT_REASONS, RESULT_NOT_STORED, UPDATING, UPLOADING, UPLOAD_BLOCKED}
    first_cells = re.findall(r"^\| (`.*?) \|", (DOCS / "troubleshooting.md").read_text(), re.MULTILINE)
    documented = {name for cell in first_cells for name in re.findall(r"`(\w+)`", cell)}
    missing, obsolete = sorted(reasons - documented), sorted(documented - reasons)
    assert not missing, f"add {missing} to docs/troubleshooting.md, or to NOT_REASONS if they are not reasons"
    assert not obsolete, f"docs/troubleshooting.md lists {obsolete}, which no longer exist"


def test_page_names_every_condition_and_warning() -> None:
    text = (DOCS / "troubleshooting.md").read_text()
    assert [kind for kind in (*ConditionType, *WarningType) if f"`{kind}`" not in text] == []
