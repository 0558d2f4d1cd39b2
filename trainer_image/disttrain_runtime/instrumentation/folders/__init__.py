"""Keeps a script from resuming from a folder that a library's save did not finish.

Such a folder has several files, so atomic files are not enough. A rank records the folder that it is saving. When the
next incarnation imports torch, and so before the script looks for its newest checkpoint, an incomplete new folder is
moved out of the way. A save that was overwriting an older checkpoint is undone by `file_sets`, or its load fails.

- `saves`: the records, and what the next incarnation does with them.
- `accelerate`, `dcp`, `deepspeed`: tell `saves` what each library writes.
"""
