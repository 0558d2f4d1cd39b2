from pathlib import Path

import pytest

from disttrain_runtime.system.mounts import find_mount


@pytest.mark.parametrize(
    ("file_system", "scheme"),
    [
        ("fuse.s3fs s3fs", "s3"),
        ("fuse mountpoint-s3", "s3"),
        ("fuse.gcsfuse training", "gs"),
        ("fuse blobfuse2", "az"),
        ("fuse.ceph-fuse ceph-fuse", None),
        ("fuse.juicefs JuiceFS:s3fs", None),
        ("nfs4 server:/rclone", None),
    ],
)
def test_bucket_mounts_are_recognized(tmp_path: Path, file_system: str, scheme: str | None) -> None:
    mounts = tmp_path / "mountinfo"
    mounts.write_text(
        "1 0 8:1 / / rw - ext4 /dev/sda1 rw\n"
        f"2 1 0:5 / /my\\040data rw shared:1 - {file_system} rw\n"
        "3 2 8:2 / /my\\040data/disk rw - xfs /dev/sda2 rw\n"
    )
    assert find_mount(Path("/my data/job"), mounts).bucket_scheme == scheme
    assert find_mount(Path("/my data/disk/job"), mounts).bucket_scheme is None
