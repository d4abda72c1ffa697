#!/usr/bin/env python3
"""`meson install` runs this to copy the library's headers to INCLUDEDIR/gossamer, in the same directories as in the sources.

    install_headers.py INCLUDEDIR DIRECTORY...

A header that includes generated code (protobuf's), directly or through another header, is internal and is not copied.
"""

import os
import re
import shutil
import sys
from pathlib import Path

source = Path(os.environ["MESON_SOURCE_ROOT"])
target = Path(os.environ["MESON_INSTALL_DESTDIR_PREFIX"]) / sys.argv[1] / "gossamer"

includes = {}
for directory in sys.argv[2:]:
    for header in (source / directory).rglob("*.h"):
        named = re.findall(r'^\s*#\s*include\s*"([^"]+)"', header.read_text(), re.M)
        includes[header.relative_to(source).as_posix()] = named

public = set(includes)
while True:
    internal = {header for header in public if not public.issuperset(includes[header])}
    if not internal:
        break
    public -= internal

for header in sorted(public):
    destination = target / header
    destination.parent.mkdir(parents=True, exist_ok=True)
    shutil.copyfile(source / header, destination)
    destination.chmod(0o644)
