#!/usr/bin/env python3
"""Compiles kernels.cu to PTX that every CUDA 12 or newer driver can load, for GPUs from Turing on.

The same PTX, which the tests interpret, is then assembled for current GPUs, so that they need not compile it.

nvcc labels its output with the toolkit's own PTX version, which older drivers reject even if no new
instruction is used. This script lowers the label, and ptxas then verifies that the code conforms to it.
"""

import argparse
import re
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
VIRTUAL_ARCHITECTURE = "compute_75"
ARCHITECTURE = f"-arch={VIRTUAL_ARCHITECTURE}"
PTX_VERSION = "8.0"  # CUDA 12.0
GPUS = "80,90,100,120"  # Ampere and Ada, Hopper, and both kinds of Blackwell
HOST_COMPILER_HINT = (
    "If these errors are in the compiler's own headers, it is too new for this nvcc. Use CUDA 13, or select "
    'an older one for the kernels with NVCC_PREPEND_FLAGS="-ccbin g++-12".'
)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ptx-only", action="store_true", help="leave machine code out of the fat binary")
    parser.add_argument("nvcc", type=Path)
    parser.add_argument("ptx", type=Path)
    parser.add_argument("fatbin", type=Path)
    parser.add_argument("flags", nargs=argparse.REMAINDER, help="further arguments for nvcc")
    args = parser.parse_args()

    # nvcc knows no later standard. The host compiler only preprocesses, so it may be newer than the toolkit.
    flags = ["-std=c++20", "--allow-unsupported-compiler"]
    flags += ["-O3", "--fmad=false", "--expt-relaxed-constexpr", f"-I{HERE.parents[1]}"]
    command = [args.nvcc, *flags, *args.flags, ARCHITECTURE, "-ptx", HERE / "kernels.cu", "-o", args.ptx]
    if status := subprocess.call(command):
        print(HOST_COMPILER_HINT, file=sys.stderr)
        return status
    ptx = re.sub(r"^\.version .*", f".version {PTX_VERSION}", args.ptx.read_text(), flags=re.M)
    args.ptx.write_text(ptx)
    if args.ptx_only:
        code = VIRTUAL_ARCHITECTURE
    else:
        known = subprocess.check_output([args.nvcc, "--list-gpu-code"], text=True).split()
        code = ",".join(f"sm_{gpu}" for gpu in GPUS.split(",") if f"sm_{gpu}" in known)
    assemble = [ARCHITECTURE, f"-code={code}", "--fmad=false", "--threads=0", "-Xfatbin=-compress-all"]
    return subprocess.call([args.nvcc, *assemble, "-fatbin", args.ptx, "-o", args.fatbin])


if __name__ == "__main__":
    sys.exit(main())
