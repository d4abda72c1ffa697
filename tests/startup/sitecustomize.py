"""Runs at the start of the tests' Python processes.

Importing PyTorch creates so many objects that the collector scans all of them several times, which takes
over half a second per process. This makes full collections rare, and leaves the young generations alone.
"""

import gc

gc.set_threshold(*gc.get_threshold()[:2], 1000)
