"""Runs at the start of the tests' Python processes.

Importing PyTorch creates so many objects that the collector scans all of them several times, which takes
over half a second per process. This makes full collections rare, and leaves the young generations alone.
"""

import atexit
import gc
import os
import sys

gc.set_threshold(*gc.get_threshold()[:2], 1000)

# tests/recorder.py sets this. A process that cannot write to the file goes unmeasured.
if __name__ == "sitecustomize" and os.access(os.environ.get("TEST_BRANCH_PROBES", ""), os.W_OK):
    import branch_probes

    branch_probes.Probes(os.environ["TEST_BRANCH_PROBES"])


@atexit.register
def skip_final_collections() -> None:
    """Collecting PyTorch's objects at exit takes over a second."""
    if "torch" in sys.modules:
        gc.freeze()
