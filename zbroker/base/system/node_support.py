"""Says whether a node on this operating system is fit for production, or only for development, as on Windows."""

import sys

HAS_PRODUCTION_NODE = sys.platform != "win32"
"""False where a node is only for development: it flushes no folders, and lacks most guards against floods."""
