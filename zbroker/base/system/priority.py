"""How a process leaves the processor to others."""

from __future__ import annotations

import sys

if sys.platform == "win32":
    import ctypes

    _THIS_PROCESS = ctypes.c_void_p(-1)
    _BELOW_NORMAL_PRIORITY_CLASS = 0x4000

    def lower_priority() -> None:
        """Lowers this process's priority for good, if the system allows that."""
        ctypes.WinDLL("kernel32").SetPriorityClass(_THIS_PROCESS, _BELOW_NORMAL_PRIORITY_CLASS)

else:
    import contextlib
    import os

    _NICENESS = 10
    """Leaves a tenth of a processor beside a busy process, so that the work ends on a busy machine, too."""

    def lower_priority() -> None:
        """Lowers this process's priority for good, if the system allows that."""
        with contextlib.suppress(OSError):
            os.nice(_NICENESS)
