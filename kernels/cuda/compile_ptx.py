#!/usr/bin/env python3
"""Compiles kernels.cu to PTX that every CUDA 12 or newer driver can load, for GPUs from Turing on.

nvcc labels its output with the toolkit's own PTX version, which older drivers reject even if no new
instruction is used. This script lowers the label, and ptxas then verifies that the code conforms to it.
"""

import argparse
import re
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
ARCHITECTURE = "-arch=compute_75"
PTX_VERSION = "8.0"  # CUDA 12.0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("nvcc", type=Path)
    parser.add_argument("output", type=Path)
    parser.add_argument("flags", nargs=argparse.REMAINDER, help="further arguments for nvcc")
    args = parser.parse_args()

    flags = ["-std=c++20", "-O3", "--fmad=false", "--expt-relaxed-constexpr", f"-I{HERE.parents[1]}"]
    command = [args.nvcc, *flags, *args.flags, ARCHITECTURE, "-ptx", HERE / "kernels.cu", "-o", args.output]
    if code := subprocess.call(command):
        return code
    ptx = re.sub(r"^\.version .*", f".version {PTX_VERSION}", args.output.read_text(), flags=re.M)
    args.output.write_text(ptx)
    return subprocess.call([args.nvcc.with_name("ptxas"), ARCHITECTURE, args.output])


if __name__ == "__main__":
    sys.exit(main())
