"""Runs the parts of tests/gpu/run under their time limits, and keeps their results in one JSON file."""

import concurrent.futures
import contextlib
import itertools
import json
import os
import re
import signal
import subprocess
import tempfile
import threading
import time
from pathlib import Path
from typing import Any, TextIO

from gpu_parts import Part

_GRACE_SECONDS = 5
_LOG_TAIL = 20_000  # characters


class Runner:
    """Rewrites the file after every part, so that even a killed run leaves the results so far.

    Args:
        path: Of that file.
        header: What it says about the machine.
        environment: That of the commands.
        time_scale: Multiplies the time limit of each part.
        seconds: The time limit of all parts together.
    """

    def __init__(
        self,
        path: Path,
        header: dict[str, Any],
        environment: dict[str, str],
        time_scale: float,
        seconds: float,
    ) -> None:
        self._path, self._header = path, header
        self._environment, self._time_scale = environment, time_scale
        self._start = time.monotonic()
        self._deadline = self._start + seconds
        self._outcomes: dict[str, dict[str, Any]] = {}
        self._lock = threading.Lock()
        self.interrupted = threading.Event()

    def run(self, parts: list[Part], jobs: int) -> bool:
        """Runs up to ``jobs`` parts at once. Returns whether all have passed or were skipped."""
        self._outcomes = {part.name: {"status": "not run"} for part in parts}
        self._save()
        for runs_alone, group in itertools.groupby(parts, lambda part: part.runs_alone):
            with concurrent.futures.ThreadPoolExecutor(1 if runs_alone else jobs) as pool:
                list(pool.map(self._run_part, group))
        return all(outcome["status"] in ("passed", "skipped") for outcome in self._outcomes.values())

    def _run_part(self, part: Part) -> None:
        start = time.monotonic()
        deadline = min(start + part.seconds * self._time_scale, self._deadline)
        if deadline <= start or self.interrupted.is_set():
            return
        with (
            tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory,
            tempfile.TemporaryFile("a+", errors="replace") as log,
        ):
            failure = ""
            for exit_code in part.exit_codes:
                failure = failure or self._run_command(part.command, directory, log, deadline, exit_code)
            log.seek(0)
            outcome = _outcome(part, failure, log.read())
        outcome["seconds"] = round(time.monotonic() - start, 1)
        with self._lock:
            self._outcomes[part.name] = outcome
            self._save()
            reason = f": {outcome['reason']}" if "reason" in outcome else ""
            print(f"{part.name}: {outcome['status']} after {outcome['seconds']:.0f} s{reason}", flush=True)

    def _run_command(
        self, command: list[str], directory: str, log: TextIO, deadline: float, code: int
    ) -> str:
        """Returns why the command has failed, or an empty string."""
        limit = {
            "GPU_CHECK_SECONDS": str(max(1, deadline - time.monotonic()))
        }  # a script prints where it hangs
        try:
            process = subprocess.Popen(
                command,
                cwd=directory,
                env=self._environment | limit,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        except OSError as error:
            return str(error)
        while process.poll() is None:
            if self.interrupted.wait(0.1) or time.monotonic() > deadline:
                os.killpg(process.pid, signal.SIGKILL)  # the peers end with their launcher
                with contextlib.suppress(subprocess.TimeoutExpired):  # a driver can keep a process alive
                    process.wait(_GRACE_SECONDS)
                return "interrupted" if self.interrupted.is_set() else "timed out"
        return "" if process.returncode == code else f"exit code {process.returncode} instead of {code}"

    def _save(self) -> None:
        seconds = round(time.monotonic() - self._start, 1)
        partial = self._path.with_name(f"{self._path.name}.partial")
        partial.write_text(json.dumps(self._header | {"seconds": seconds, "parts": self._outcomes}, indent=1))
        partial.replace(self._path)


def _outcome(part: Part, failure: str, output: str) -> dict[str, Any]:
    results = [json.loads(row) for row in re.findall(r"RESULT (\{.*\})$", output, re.M)]
    if not failure and not re.search(part.expected, output):
        failure = f"its output lacks '{part.expected}'"
    if failure:
        return {
            "status": "failed",
            "reason": failure,
            "results": results,
            "log": output[-_LOG_TAIL:].splitlines(),
        }
    if skipped := re.search(r"SKIPPED (.*)", output):
        return {"status": "skipped", "reason": skipped[1]}
    return {"status": "passed", "results": results + [{"output": line} for line in _matches(part, output)]}


def _matches(part: Part, output: str) -> list[str]:
    return re.findall(f"{part.expected}.*", output) if part.expected else []
