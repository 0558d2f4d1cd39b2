"""Checkpoints that are verified, atomic and free of pickle.

Every file is covered by a SHA-256 digest, a checkpoint is committed by a single rename, and a fence keeps older
incarnations from committing. A job's directory on the volume looks like this:

    fence.json                    the job UID, incarnation and process that may commit
    run.json                      the run that the checkpoints belong to
    checkpoints/step-00000040/    the files that `disttrain_contract.checkpoint_files` describes
    checkpoints/.writing-*/       drafts, which are never loaded
    checkpoints/.removing-*/      old checkpoints that are being deleted
    previous/before-<job UID>/    an earlier run, archived by `resume: Never`

Start reading at `checkpointer`, which decides when to save and restore. To save, `saver` copies the state into shared
memory (`buffers`) and passes it to a separate process (`writer_main`), which writes and commits it (`writer`). Frozen
parameters (`frozen`) are stored once for all checkpoints (`sharing`). To restore, `opening` claims the directory and
`restore` finds the newest valid checkpoint, of which the ranks of a sharded model read only their regions (`lazy`). The
`remote` package copies checkpoints to and from object storage, and `framework` handles those that Trainer and Lightning
write.
"""
