"""What differs between Linux, macOS and Windows, with one module for each question.

No other package tests which system it runs on. It asks here for a deed or a fact, and uses the names below only to
word advice or a refusal.
"""

import sys

LINUX = sys.platform == "linux"
MACOS = sys.platform == "darwin"
WINDOWS = sys.platform == "win32"
