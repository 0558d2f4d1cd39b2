"""File locks that keep two commands on the user's machine from writing the same files."""

import errno


def try_lock(descriptor: int, *, shared: bool = False) -> bool:
    """Lock an open file until it is closed. Return False at once if another process's lock prevents that.

    Raises:
        OSError: The file system or the platform has no locks.
    """
    try:
        import fcntl
    except ImportError:  # Windows
        raise OSError(errno.ENOLCK, "this platform has no file locks") from None
    try:
        fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
