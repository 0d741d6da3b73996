"""Measures the process's resident memory, and returns freed memory to the operating system.

A node needs the measurement for its memory limit. glibc's allocator keeps freed memory, so without `trim_heap` a server
could stay at the size of its largest burst.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import os
import sys

_M_ARENA_MAX = -8
"""A parameter of glibc's `mallopt`."""


@functools.cache
def c_library() -> ctypes.CDLL:
    """Returns the C library that Python and libzmq use."""
    return ctypes.CDLL("ucrtbase" if sys.platform == "win32" else None)


def trim_heap() -> None:
    """Returns freed memory to the operating system, which glibc's allocator does not always do by itself."""
    with contextlib.suppress(AttributeError):
        c_library().malloc_trim(0)


def use_one_arena() -> None:
    """Has all later threads share glibc's main heap. `trim_heap` does not shorten the heaps of other threads."""
    with contextlib.suppress(AttributeError):
        c_library().mallopt(_M_ARENA_MAX, 1)


if sys.platform == "win32":
    from ctypes.wintypes import DWORD, HANDLE

    class _Counters(ctypes.Structure):
        """PROCESS_MEMORY_COUNTERS."""

        _fields_ = (
            ("size", DWORD),
            ("page_faults", DWORD),
            ("peak_working_set", ctypes.c_size_t),
            ("working_set", ctypes.c_size_t),
            ("others", ctypes.c_size_t * 6),
        )

    _THIS_PROCESS = HANDLE(-1)
    _kernel32 = ctypes.WinDLL("kernel32")

    def resident_bytes() -> int:
        """Returns the process's resident memory."""
        counters = _Counters()
        _kernel32.K32GetProcessMemoryInfo(_THIS_PROCESS, ctypes.byref(counters), ctypes.sizeof(counters))
        return int(counters.working_set)

else:
    _PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")

    @functools.cache
    def _statm() -> int:
        """Opens the file with the process's memory use. It stays open, since it is read several times a second."""
        return os.open("/proc/self/statm", os.O_RDONLY)

    def resident_bytes() -> int:
        """Returns the process's resident memory. Where the system has no `/proc`, this is the peak so far."""
        try:
            return int(os.pread(_statm(), 100, 0).split()[1]) * _PAGE_BYTES
        except OSError:
            import resource

            peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
            return peak if sys.platform == "darwin" else peak * 1024
