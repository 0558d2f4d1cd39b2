"""Access to the files on a claim, through a short-lived pod.

- `pod` starts and deletes the pod, and `manifest` describes it.
- `server` is the program that runs in it, and `protocol` is the client's side of the conversation.
- `access` has `Volume`, which reads and uploads files and survives a lost connection.
- `files` has `JobFiles`, which finds a job's files for `ls`, `cp`, `export`, `checkpoints` and `logs`.
"""
