"""What a node can be on this system."""

import sys

HAS_PRODUCTION_NODE = sys.platform != "win32"
"""False where a node is only for development: it flushes no folders, and lacks most guards against floods."""
