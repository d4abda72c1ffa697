"""Executes the code blocks of a Markdown page, in order.

    ```sh      Commands, which must exit with status 0.
    ```python  A script, which must exit with status 0. If its first line is `# NAME.py`, it is saved instead,
               and a later block must run or import it.
    ```yaml    A file. Its first line is `# NAME.yaml`, and a later command must use it.
    ```text    Output of the preceding commands. The words of each line must occur in one line of the actual
               output; numbers may differ.

A block that cannot run on a test machine is preceded by `<!-- not run: REASON -->`.
"""

import os
import re
import subprocess
from pathlib import Path

BLOCK = re.compile(r"^(?:<!-- not run: ([^\n]+) -->\n)?```(\w*)\n(.*?)^```$", re.M | re.S)
INDENTED_COMMAND = re.compile(r"\n\n    (?:\$ |gossamer |srun |examples/|tests/|tools/).*")


class PageError(Exception):
    """A code block failed or violates the conventions above."""


def run_shell(script: str, directory: Path) -> str:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("GOSSAMER_")}
    result = subprocess.run(
        ["bash", "-euo", "pipefail", "-c", script],
        cwd=directory,
        env=environment,
        text=True,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )
    if result.returncode != 0:
        raise PageError(f"status {result.returncode}:\n{script}\n{result.stdout}")
    return result.stdout


def compare_output(expected: str, actual: str) -> None:
    actual_lines = [set(line.split()) for line in actual.splitlines()]
    for line in expected.splitlines():
        words = set(re.findall(r"(?<!\S)[A-Za-z][\w:-]+(?!\S)", line))
        if not any(words <= actual_line for actual_line in actual_lines):
            raise PageError(f"no output line matches: {line}\n{actual}")


def skip_reasons(text: str) -> list[str]:
    return [block[1] for block in BLOCK.finditer(text) if block[1]]


def run_page(text: str, directory: Path) -> None:
    if command := INDENTED_COMMAND.search(text):
        raise PageError(f"commands outside a ```sh block are not tested: {command[0].strip()}")
    unused_files: list[str] = []
    output = ""
    for block in BLOCK.finditer(text):
        skip_reason, language, body = block.groups()
        if skip_reason:
            continue
        name = re.match(r"# ([\w./-]+\.(?:yaml|py))\b", body)
        try:
            if name and language in ("yaml", "python"):
                unused_files.append(name[1])
                (directory / name[1]).write_text(body)
            elif language == "sh":
                unused_files = [file for file in unused_files if file not in body]
                output = run_shell(body, directory)
            elif language == "python":
                imported = [f"{module}.py" for module in re.findall(r"^(?:from|import) (\w+)", body, re.M)]
                unused_files = [file for file in unused_files if file not in imported]
                output = run_shell(f"python3 - <<'END'\n{body}END\n", directory)
            elif language == "yaml":
                raise PageError("a YAML block must start with its file name, as in: # ring.yaml")
            elif language == "text":
                compare_output(body, output)
        except PageError as error:
            line = text.count("\n", 0, block.start()) + 1
            raise PageError(f"line {line}: {error}") from None
    if unused_files:
        raise PageError(f"no later command uses {unused_files[0]}")
