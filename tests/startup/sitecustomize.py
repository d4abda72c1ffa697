"""Runs at the start of the tests' Python processes.

Importing PyTorch creates so many objects that the collector scans all of them several times, which takes
over half a second per process. This makes full collections rare, and leaves the young generations alone.
"""

import atexit
import gc
import sys

gc.set_threshold(*gc.get_threshold()[:2], 1000)


@atexit.register
def skip_final_collections() -> None:
    """Collecting PyTorch's objects at exit takes over a second."""
    if "torch" in sys.modules:
        gc.freeze()
