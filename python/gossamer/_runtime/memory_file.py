"""Anonymous files in memory."""

import ctypes
import os
from typing import BinaryIO

_MFD_CLOEXEC = 1


def open_memory_file(name: str) -> BinaryIO:
    """Returns an empty file that needs no disk. The name appears only in ``/proc``.

    Raises:
        OSError: The process has run out of file descriptors or memory.
    """
    # A Python that was built for an old glibc, such as conda-forge's, has no os.memfd_create().
    descriptor = ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), _MFD_CLOEXEC)
    if descriptor < 0:
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))
    return open(descriptor, "w+b")
