"""Keeps a restart from destroying the files that a script has saved, whichever library or format it uses.

A save, here, is everything that the ranks do to files between two steps. See docs/design/0067-script-files.md.

- `recorder`: records each change, and keeps the replaced file until the next step, or for good if that is a later save.
- `backups`: keeps a version of a file, and puts it back.
- `journal`: the records, and the analysis of an interrupted save.
- `repair`: undoes such a save in the next incarnation, as far as the script cannot use it.
"""
