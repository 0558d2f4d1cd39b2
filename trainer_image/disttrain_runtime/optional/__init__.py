"""Optional features of a pod. The core never imports them, and loads one by name if the job needs it.

- `artifacts`: the inputs and the outputs of a job.
- `bucket`: a job that has a bucket and no volume.
- `caches`: copies of compiled code and downloaded models on the volume.
- `verification`: the faults and the recording of `disttrain verify`.
"""
