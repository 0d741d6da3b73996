"""Tells a thread that has waited for something from a thread that has only lost the processor.

A node times the small writes on its reactor's thread, and moves them to other threads if the disk is slow. A write also
takes long if other programs have the processor, and then more threads would not help. If `count_sleeps` is above 0, and
has not changed during the write, the write has not waited for the disk.
"""

from __future__ import annotations

import sys

if sys.platform == "linux":
    import resource

    def count_sleeps() -> int:
        """Returns how often the calling thread has blocked, such as on a disk. Some sandboxes always return 0."""
        return resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw

else:

    def count_sleeps() -> int:
        """Returns 0, because the system has no such count for a thread."""
        return 0
