"""Checks whether training resumed from the checkpoint that was last committed.

The rank has already verified the files against their manifest. Comparing its report with the commit in the status also
detects a checkpoint that was removed or replaced as a whole. `exactness` covers the state that was loaded.
"""

from __future__ import annotations

from disttrain_contract.messages import Checkpoint, Restore
from disttrain_operator.core.workers import program


def check_restore(incarnation: int, restore: Restore, recorded: Checkpoint | None) -> tuple[bool, str, str] | None:
    """Compare the state from which an incarnation started with the last recorded commit.

    Returns:
        Whether all is well, a reason and a message. None for an ordinary first start, and if `recorded` was committed
        after the restore, which means that the restore was checked earlier.
    """
    if recorded is not None and recorded.incarnation >= incarnation:
        return None
    if restore.call != program.get_call(recorded):
        recorded = None  # Another training of the command wrote it.
    resumed = f"training resumed from step {restore.step}"
    if restore.source == "remote":
        resumed += ", fetched from checkpoint.remote"
    if restore.source == "memory":
        return True, "FromMemory", f"{resumed}, using a snapshot in the memory of its pods"
    skipped = f"; skipped: {'; '.join(restore.skipped)}" if restore.skipped else ""
    if restore.source == "none" and restore.skipped:
        return False, "NothingVerified", f"no stored state could be used, so training starts at step 0{skipped}"
    if restore.source in ("script", "unknown"):
        message = f"the program's own code chose where it resumed{skipped}"
        return (False, "ResumeNotVerified", message) if restore.skipped else None
    return _compare_with_commit(restore, recorded, resumed, skipped)


def _compare_with_commit(
    restore: Restore, recorded: Checkpoint | None, resumed: str, skipped: str
) -> tuple[bool, str, str] | None:
    if recorded is not None:
        if restore.step < recorded.step and not restore.skipped:
            detail = f"step {recorded.step} was committed as {recorded.digest}, but {recorded.path} no longer exists"
            return False, "CommittedMissing", f"{resumed}: {detail}"
        if restore.step == recorded.step and restore.digest != recorded.digest:
            return False, "DigestMismatch", f"{resumed}: {_describe_mismatch(restore, recorded)}{skipped}"
    if restore.source == "none":
        message = f"training starts at step 0; the previous run was moved to {restore.archive_path}"
        return (True, "StartedFresh", message) if restore.archive_path else None
    matches = recorded is not None and (restore.step, restore.digest) == (recorded.step, recorded.digest)
    comparison = ", equal to the one recorded at its commit" if matches else ""
    reason = "SkippedCorrupt" if restore.skipped else "FilesVerified"
    message = f"{resumed}, using an intact checkpoint (digest {restore.digest[:19]}…{comparison}){skipped}"
    return not restore.skipped, reason, message


def _describe_mismatch(restore: Restore, recorded: Checkpoint) -> str:
    return (
        f"its files match their manifest {restore.digest}, but the commit was reported as {recorded.digest}. Either "
        "the job saved the step again and failed before reporting it, or the volume was modified"
    )
