"""Raises a clear `ImportError` on an unsupported platform or Python version.

This module has to run on old versions of Python too, so it must use nothing newer than 3.7.
"""

from __future__ import annotations

import os
import sys

if os.name != "posix":
    raise ImportError("dynamo_py needs Linux or macOS; on Windows, use it in WSL")
if sys.version_info < (3, 14):  # pip refuses an older one, but a checkout does not.
    version = sys.version.split()[0]
    raise ImportError(f"dynamo_py needs Python 3.14 or newer, and {sys.executable} is {version}")
