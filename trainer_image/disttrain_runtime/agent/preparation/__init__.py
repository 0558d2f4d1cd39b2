"""Puts the code of `spec.source` and the packages of `spec.pip` on the volume, once per job, before any rank starts.

Each agent calls `job.prepare_job`, which takes a lock on the volume. The first one does the work and records the job's
UID. All others, including the agents of later pods, find that record and use the result. In the job's directory:

    sources/SHA256.tar.gz           the uploaded archive
    work/                           the writable copy of the source
    packages/ID/                    the packages, in the layout of `pip install --prefix`
    .preparation/source.json        which job work/ belongs to, and which of its files came from the source
    .preparation/revision.json      the last update of that job that work/ has
    .preparation/packages.json      which job the packages belong to
    previous/files-before-JOB_UID/  the files of an earlier job that were in the way

`fetch` and `files` unpack the source, `work_copy` applies `spec.checkpoint.resume` to it, and `install` runs pip.
`reporter` tells the operator which stage takes so long. Without a volume, `remote` shares the result through the
bucket. `update` copies the source again for each later revision.
"""
