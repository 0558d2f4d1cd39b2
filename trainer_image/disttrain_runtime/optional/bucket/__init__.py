"""Keeps the job directory of a pod without a volume in the bucket. See docs/design/0062-bucket-only.md.

- `storage`: the implementation of the agent's `PodStorage`.
- `file_sync`: the thread that joins each incarnation and uploads every few seconds.
- `job_files`: one pod's directory and its copy in the bucket.
- `cut`: chooses the files that all pods had at one moment.
- `conflicts`: finds a script's file operations that need a shared directory.
- `kinds`: tells the script's files from logs and from the runtime's records.
- `index`, `view`: the format of the files in the bucket, and its reader.
- `preparation`: gives all pods the same source and packages.
- `pod_directory`, `pod_transfer`: the ranks' `JobDirectory`, which moves files between pods. Only these import torch.
"""
