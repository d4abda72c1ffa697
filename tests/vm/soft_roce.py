#!/usr/bin/env python3
"""Tests the transports over verbs without RDMA hardware, using Soft-RoCE in a QEMU virtual machine.

Runs these stages over UCX rc and libfabric verbs:

    stress       two processes exchange puts of varying sizes and verify every byte
    training     four peers train on digits; the result must be bitwise identical to TCP
    steady       after 20 steps of a job, the kernel must see no registration in the next 200
    doctor       `gossamer doctor --fabric` must find no problem
    killed       a peer is killed, and the others must report it
    conformance  the RDMA variants of each GoogleTest suite
    device       prints device information and runs ibv_rc_pingpong

With --conda-ucx, it tests only UCX, in the version of environment.yml instead of the system's.

Installs missing packages with `tools/setup vm`, caches the kernel in build/vm, and writes logs to --out.
Skips everything if the virtual machine cannot start. Exits with 0 only if no test failed.
"""

import argparse
import json
import os
import shutil
import signal
import subprocess
import sys
import time
import traceback
import xml.etree.ElementTree as ElementTree

from machine import EXITED, Kernel, Machine, Unavailable

HERE = os.path.dirname(os.path.abspath(__file__))
ROOT = os.path.dirname(os.path.dirname(HERE))
sys.path.append(os.path.dirname(HERE))

import conda_packages  # noqa: E402

STAGES = ["device", "stress", "training", "steady", "doctor", "killed", "conformance"]
UCX_CASES = "*/ucx_rc:*/ucx_rc_staged:*/ucx_ud:*/rc-*Long.*"
EMULATION_SLOWDOWN = 8  # how much slower an emulated machine is
MIN_RUN_SECONDS = 120  # reserved for the tests when waiting for the boot


def setup():
    done = subprocess.run(
        [os.path.join(ROOT, "tools/setup"), "vm"], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )
    if done.returncode != 0:
        raise Unavailable(
            f"cannot install the virtual machine packages: {' '.join(done.stdout.split())[-400:]}"
        )


def install_conda_ucx():
    """Returns the directory of its libraries."""
    if shutil.which("micromamba") is None:
        raise Unavailable("needs micromamba")
    return str(conda_packages.install(conda_packages.ucx_of_environment()))


def read_gtest_cases(path):
    """The cases in the XML file of a GoogleTest binary."""
    name = os.path.basename(path).removesuffix(".xml")
    for case in ElementTree.parse(path).getroot().iter("testcase"):
        if case.get("status") == "notrun":
            continue
        text = "\n".join(failure.get("message") or failure.text or "" for failure in case.iter("failure"))
        skipped = case.find("skipped")
        result = "failed" if text else "passed"
        if skipped is not None and not text:
            # The guest has an RDMA device, so the only valid skip is a feature that the backend lacks.
            reason = skipped.get("message") or ""
            result, text = (
                ("skipped", reason) if "this backend" in reason else ("failed", f"unexpected skip: {reason}")
            )
        yield {
            "suite": f"{name}: {case.get('classname')}",
            "name": case.get("name"),
            "result": result,
            "seconds": float(case.get("time") or 0),
            "text": text,
        }


def boot_and_watch(options, out, report):
    end = time.monotonic() + options.deadline
    setup()
    kernel = Kernel(os.path.join(ROOT, "build/vm/kernel"))
    settings = {
        "root": ROOT,
        "kernel_tree": kernel.tree,
        "parts": options.only,
        "filter": options.filter or (UCX_CASES if options.conda_ucx else f"*verbs*:{UCX_CASES}"),
        "epochs": options.epochs,
        "ucx_libraries": install_conda_ucx() if options.conda_ucx else None,
        "gossamer": os.path.abspath(options.gossamer),
        "fabric_process": os.path.abspath(options.fabric_process),
        "suites": [os.path.abspath(suite) for suite in options.suites],
    }
    machine = Machine(kernel, out)
    try:
        report(
            machine.boot(
                lambda accelerator: (
                    settings
                    | {
                        "timeout_scale": options.timeout_scale
                        or (EMULATION_SLOWDOWN if accelerator == "tcg" else 1)
                    }
                ),
                os.path.join(HERE, "guest.py"),
                end - MIN_RUN_SECONDS,
            )
        )
        while (line := machine.line(end)) is not None:
            if line.startswith(EXITED):
                return (
                    None
                    if line == f"{EXITED}0"
                    else f"the guest program exited with {line.removeprefix(EXITED)}"
                )
            report(line)
        return (
            "the guest shut down early" if time.monotonic() < end else f"timed out after {options.deadline} s"
        )
    finally:
        machine.stop()


def write_xml(path, cases):
    root = ElementTree.Element("testsuites")
    for name in dict.fromkeys(case["suite"] for case in cases):
        suite = ElementTree.SubElement(root, "testsuite", name=name)
        for case in cases:
            if case["suite"] != name:
                continue
            element = ElementTree.SubElement(
                suite,
                "testcase",
                classname=name,
                name=case["name"],
                time=str(case["seconds"]),
                status="run",
                result="skipped" if case["result"] == "skipped" else "completed",
            )
            text = "".join(letter for letter in case["text"] if letter.isprintable() or letter in "\n\t")
            if case["result"] != "passed":
                ElementTree.SubElement(
                    element, "failure" if case["result"] == "failed" else "skipped", message=text
                )
    ElementTree.ElementTree(root).write(path)


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("gossamer")
    parser.add_argument("fabric_process")
    parser.add_argument("suites", nargs="*")
    parser.add_argument(
        "--only",
        type=lambda text: text.split(","),
        default=STAGES,
        help="comma-separated stages: " + ", ".join(STAGES),
    )
    parser.add_argument(
        "--filter",
        help="GoogleTest filter (default: the cases over RDMA, except for the long ones)",
    )
    parser.add_argument("--epochs", type=int, default=2, help="training epochs")
    parser.add_argument("--conda-ucx", action="store_true", help="test only the UCX of environment.yml")
    parser.add_argument("--out", default=os.path.join(ROOT, "build/vm/out"))
    parser.add_argument("--deadline", type=int, default=5400, help="overall timeout in seconds")
    parser.add_argument(
        "--timeout-scale",
        type=int,
        help=f"timeout multiplier (default: {EMULATION_SLOWDOWN} under emulation, otherwise 1)",
    )
    parser.add_argument("--gtest_output", default="", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if problem := [part for part in options.only if part not in STAGES]:
        parser.error(f"unknown stage {problem[0]}; choose from {', '.join(STAGES)}")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("interrupted"))

    out = os.path.abspath(options.out)
    shutil.rmtree(out, ignore_errors=True)
    os.makedirs(out)
    start = time.monotonic()
    cases = []

    def report(line):
        print(f"{time.monotonic() - start:6.0f} s  {line}", flush=True)

    try:
        problem = boot_and_watch(options, out, report)
        if problem:
            cases.append(
                {"suite": "virtual machine", "name": "run", "result": "failed", "seconds": 0, "text": problem}
            )
    except Unavailable as missing:
        cases.append(
            {
                "suite": "virtual machine",
                "name": "run",
                "result": "skipped",
                "seconds": 0,
                "text": str(missing),
            }
        )
    except Exception:  # always print the totals
        cases.append(
            {
                "suite": "virtual machine",
                "name": "run",
                "result": "failed",
                "seconds": 0,
                "text": traceback.format_exc(),
            }
        )
    if os.path.exists(f"{out}/cases.jsonl"):
        with open(f"{out}/cases.jsonl") as file:
            cases += [json.loads(line) for line in file if line.endswith("\n")]
    for name in sorted(os.listdir(out)):
        if name.endswith(".xml"):
            cases += read_gtest_cases(os.path.join(out, name))

    for case in cases:
        if case["result"] != "passed":
            print(f"\n{case['result']}: {case['suite']}, {case['name']}")
            for line in case["text"].splitlines()[-30:]:
                print(f"  | {line}")
    if options.gtest_output.startswith("xml:"):
        write_xml(options.gtest_output.removeprefix("xml:"), cases)
    count = [sum(case["result"] == result for case in cases) for result in ("passed", "failed", "skipped")]
    print(f"\nlogs: {out}\n{count[0]} passed, {count[1]} failed, {count[2]} skipped")
    return 1 if count[1] or not any(count) else 0


if __name__ == "__main__":
    sys.exit(main())
