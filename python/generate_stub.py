"""Runs nanobind's stub generator as if Gossamer were not installed, and takes the same arguments.

The generator imports the packages that signatures mention. An installed Gossamer would load a second copy of
the extension module, which aborts the process.
"""

import sys

from nanobind import stubgen

if __name__ == "__main__":
    sys.modules["gossamer"] = None  # makes the import fail
    stubgen.main()
