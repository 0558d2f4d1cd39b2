"""Passes compiled code and downloaded models on to the job's later pods, through copies on the volume.

Libraries use only the pod's own disk. So the volume cannot fail a download or a compiler, and the copies can be deleted
at any moment. `files` selects the files to copy, `archives` is the format, `store` copies, and `sync` decides when.
"""
