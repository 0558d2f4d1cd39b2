"""Finds out which pages of this process have been written, without reading them.

This is the asynchronous write protection of userfaultfd, which needs Linux 6.7. The kernel lets each write proceed, and
only marks its page. It sees the writes of all threads and system calls, but not those of other processes or of devices.
The default seccomp profiles of container runtimes forbid userfaultfd.

See Documentation/admin-guide/mm/userfaultfd.rst and pagemap.rst in the kernel's source.
"""

from __future__ import annotations

import fcntl
import mmap
import os
import struct
from collections.abc import Sequence
from contextlib import ExitStack, suppress

from disttrain_runtime.system import syscalls

# From linux/userfaultfd.h and linux/fs.h, as x86-64 and arm64 encode them.
_UFFDIO_API, _UFFDIO_REGISTER, _UFFDIO_UNREGISTER = 0xC018AA3F, 0xC020AA00, 0x8010AA01
_UFFDIO_WRITEPROTECT, _PAGEMAP_SCAN = 0xC018AA06, 0xC0606610
_UFFD_API = 0xAA
_FEATURE_WP_UNPOPULATED, _FEATURE_WP_ASYNC = 1 << 13, 1 << 15
_REGISTER_MODE_WP, _WRITEPROTECT_MODE_WP = 2, 1
_SCAN_CHECK_WPASYNC = _PAGE_IS_WRITTEN = 2
_SCAN = struct.Struct("=12Q")


def select_whole_pages(address: int, size: int) -> range:
    """Return the addresses of the pages that lie entirely within some bytes."""
    return range(address + -address % mmap.PAGESIZE, (address + size) // mmap.PAGESIZE * mmap.PAGESIZE)


class WriteProtection:
    """Watches ranges of whole pages from now on, until `close`.

    Raises:
        OSError: The kernel lacks the feature, or forbids it for this process or for this memory.
    """

    def __init__(self, ranges: Sequence[range]) -> None:
        with ExitStack() as stack:
            fd = syscalls.userfaultfd()
            stack.callback(os.close, fd)
            fcntl.ioctl(fd, _UFFDIO_API, struct.pack("=3Q", _UFFD_API, _FEATURE_WP_UNPOPULATED | _FEATURE_WP_ASYNC, 0))
            self._pagemap = os.open("/proc/self/pagemap", os.O_RDONLY)
            stack.callback(os.close, self._pagemap)
            for pages in ranges:
                fcntl.ioctl(fd, _UFFDIO_REGISTER, struct.pack("=4Q", pages.start, len(pages), _REGISTER_MODE_WP, 0))
                stack.callback(_unregister, fd, pages)  # Closing is not enough if a forked child has the descriptor.
                mode = struct.pack("=3Q", pages.start, len(pages), _WRITEPROTECT_MODE_WP)
                fcntl.ioctl(fd, _UFFDIO_WRITEPROTECT, mode)
            self._exit = stack.pop_all()

    def is_written(self, pages: range) -> bool:
        """Return whether any page of a watched range has been written. Raises OSError if it was mapped again."""
        found = bytearray(24)
        with memoryview(found) as view:
            output = (syscalls.get_address(view), 1, 1)  # One region of one page is enough.
            categories = (0, _PAGE_IS_WRITTEN, 0, _PAGE_IS_WRITTEN)
            request = _SCAN.pack(_SCAN.size, _SCAN_CHECK_WPASYNC, pages.start, pages.stop, 0, *output, *categories)
            return bool(fcntl.ioctl(self._pagemap, _PAGEMAP_SCAN, bytearray(request)))

    def close(self) -> None:
        """End the protection, so that later writes cause no page faults."""
        self._exit.close()


def _unregister(fd: int, pages: range) -> None:
    with suppress(OSError):  # The memory has been unmapped.
        fcntl.ioctl(fd, _UFFDIO_UNREGISTER, struct.pack("=2Q", pages.start, len(pages)))
