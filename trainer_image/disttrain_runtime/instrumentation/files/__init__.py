"""Keeps a failure and a restart from destroying a script's files. See docs/design/0067-script-files.md.

A recovery restores the state of training, and leaves the files as they are, because other programs may use them.
`calls` intercepts the script's file operations for three policies, which keep files in `backups`:

- A save that a failure has torn is set aside: `recorder`, `journal` and `repair`.
- A repeated set-up does not cost training its output: `cleared`, `restorer`, `rewind`, `set_up_files`, `databases`,
  `tables`, `connections`, `probes`, `refusals` and `folders`.
- A repeated step may repeat its operations, and logs keep their rows: `history`, `logs` and `lost_rows`.

`watcher` applies the last two to each training call, and `state` is what a snapshot records for them.
"""
