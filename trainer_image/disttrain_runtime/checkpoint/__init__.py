"""Checkpoints that are verified, atomic and free of pickle.

Every file is covered by a SHA-256 digest, a checkpoint is committed by a single rename, and a fence keeps older
incarnations from committing. A job's directory on the volume looks like this:

    fence.json                    the job UID, incarnation and process that may commit
    run.json                      the run that the checkpoints belong to
    checkpoints/step-00000040/    the files that `disttrain_contract.checkpoint_files` describes
    checkpoints/.writing-*/       drafts, which are never loaded
    checkpoints/.removing-*/      old checkpoints that are being deleted
    checkpoints/rejected/         why a job could not restore a checkpoint, which it therefore skips
    previous/before-<job UID>/    an earlier run, archived by `resume: Never`

Start reading at `store`, which claims the directory, finds the newest usable checkpoint (`search`), schedules saves and
copies them to object storage (`remote`). It has a client for each format: `framework` for the checkpoints that Trainer
and Lightning write, and `checkpointer` for the runtime's own.

To save in the runtime's format, `saver` copies the state into shared memory (`buffers`) and passes it to a separate
process (`writer_main`), which writes and commits it (`writer`). Frozen parameters are stored once for all checkpoints
(`sharing`). `restore` verifies a checkpoint and `loading` passes it to the ranks, which read only their regions of a
sharded model (`lazy`).
"""
