"""Checkpoints that are verified and atomic.

Every file is covered by a SHA-256 digest, a checkpoint is committed by a single rename, and a fence keeps older
incarnations from committing. A job's directory on the volume looks like this:

    fence.json                    the job UID, incarnation and process that may commit
    run.json                      the run that the checkpoints belong to
    checkpoints/step-00000040/    the files that `disttrain_contract.checkpoint_files` describes
    checkpoints/snapshot-*/       state that was only in memory when a pod had to drop it (`stored_snapshots`)
    checkpoints/.writing-*/       drafts, which are never loaded
    checkpoints/.removing-*/      old checkpoints that are being deleted
    checkpoints/rejected/         why a job could not restore a checkpoint, which it therefore skips
    checkpoints/spike-<step>      a loss spike, before which retention keeps a checkpoint
    checkpoints/incomplete-<step> the same for the first step whose state is incomplete
    previous/after-step-*/        checkpoints that `resumeFromStep` has set aside (`chosen_step`)
    previous/before-<job UID>/    an earlier run, archived by a job that has started from step 0

Start reading at `manager`, which restores and schedules saves. Its `committer` commits them (`drafts`, `commit`) in the
thread of its `writer`, and `saved_steps` knows which of them must stay. It uses `store` to claim the directory, to find
the newest usable checkpoint (`search`, `rejections`) and to copy commits to object storage (`remote`). It has a
subclass for each format: `framework` for the files that a script's framework writes, and `task` for the runtime's own.
Files that are equal in several checkpoints are stored once (`sharing`).
"""
