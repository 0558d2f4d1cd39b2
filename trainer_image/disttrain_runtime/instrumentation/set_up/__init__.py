"""Lets a script's set-up, which is its code before training, run again. See docs/design/0067-script-files.md.

- `record`: the record that a rank's first start leaves for the later ones.
- `seeds`: later starts draw the same random numbers until training begins.

The package `files` protects the output folder.
"""
