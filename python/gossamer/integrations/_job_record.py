"""Keeps the record of a job in a framework's checkpoint that is a directory, which may be a URL."""

import os
from pathlib import Path
from typing import IO

import fsspec

from .._framework import FrameworkGossip

_NAME = "gossamer_job_record.json"


def save_job_record(gossip: FrameworkGossip | None, directory: str | os.PathLike[str]) -> None:
    """Call in the processes that write the checkpoint. Without a run, it removes an earlier job's record."""
    if gossip is None:
        Path(directory, _NAME).unlink(missing_ok=True)
        return
    with _open(directory, "wb") as file:
        file.write(gossip.job_record().encode())


def resume_job(gossip: FrameworkGossip, directory: str | os.PathLike[str]) -> None:
    """Like ``FrameworkGossip.resume_job()``, with the record in that directory."""
    try:
        with _open(directory, "rb") as file:
            record = file.read(FrameworkGossip.MAX_JOB_RECORD_BYTES + 1).decode(errors="replace")
    except FileNotFoundError:
        record = None
    gossip.resume_job(record, directory)


def _open(directory: str | os.PathLike[str], mode: str) -> IO[bytes]:
    if "://" in os.fspath(directory):
        return fsspec.open(f"{os.fspath(directory).rstrip('/')}/{_NAME}", mode)
    if mode == "wb":
        os.makedirs(directory, exist_ok=True)
    return Path(directory, _NAME).open(mode)
