#!/usr/bin/python3
"""Runs every command and file that README.md and docs/*.md show, in order, from the repository root.

    run_pages.py GOSSAMER [--gtest_output=xml:FILE] [PAGE...]

A page is one test case.  It runs in a copy of the source tree, in which `gossamer` and
`build/release/cli/gossamer` are the program under test:

  ```sh     commands; each block must end with status 0
  ```python a script; so must this.  If its first line is a comment with a name, it is a file like the next
  ```yaml   a file; its first line is a comment with its name, and a later command uses it
  ```text   output of the commands before: the words of each line must occur in one line of the output; numbers may differ

A block that a test machine cannot run has `<!-- not run: REASON -->` on the line before it, and is counted as skipped.
So are blocks that need the Python package, without its library ($GOSSAMER_LIBRARY) or the torch of tests/python/environment.
"""

import fnmatch
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
import xml.etree.ElementTree as ElementTree
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
BLOCK = re.compile(r'^```(\w*)\n(.*?)^```$', re.M | re.S)
NOT_RUN = re.compile(r'<!-- not run: (.+) -->\n$')
PYTHON = ROOT / 'build' / 'python'
NEEDS_PACKAGE = re.compile(r'^import gossamer|(^|-- )python ', re.M)  # Debian has no program of this name
INDENTED_COMMAND = re.compile(r'\n\n    (?:\$ |gossamer |srun |examples/|tests/|tools/).*')


class Refused(Exception):
    """An error in a page, with its place."""


def run(script, folder, environment):
    ended = subprocess.run(['bash', '-euo', 'pipefail', '-c', script], cwd=folder, env=environment, text=True,
                           stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    print(ended.stdout, end='', flush=True)
    if ended.returncode != 0:
        raise Refused(f'status {ended.returncode}:\n{script}\n{ended.stdout}')
    return ended.stdout


def compare(shown, said):
    """Compares only words, because numbers differ from run to run."""
    lines = [set(line.split()) for line in said.splitlines()]
    for line in shown.splitlines():
        words = set(re.findall(r'(?<!\S)[A-Za-z][\w:-]+(?!\S)', line))
        if not any(words <= there for there in lines):
            raise Refused(f'no line of the output has the words of: {line}\n{said}')


def run_page(text, folder, environment):
    """Returns the blocks that were skipped, as (line, reason)."""
    if hidden := INDENTED_COMMAND.search(text):
        raise Refused(f'a command outside of a ```sh block is not tested: {hidden.group().strip()}')
    skipped, files, commands, said = [], {}, '', ''
    for block in BLOCK.finditer(text):
        language, body = block.groups()
        line = text.count('\n', 0, block.start()) + 1
        reason = NOT_RUN.search(text, 0, block.start())
        try:
            name = re.match(r'# ([\w./-]+\.(?:yaml|py))\b', body)
            if reason:
                skipped.append((line, reason.group(1)))
            elif NEEDS_PACKAGE.search(body) and not ('GOSSAMER_LIBRARY' in environment and (PYTHON / 'complete').exists()):
                skipped.append((line, 'no torch: tests/python/environment installs it'))
            elif name and language in ('yaml', 'python'):
                files[name.group(1)] = len(commands)
                (folder / name.group(1)).write_text(body)
            elif language == 'sh':
                commands += body
                said = run(body, folder, environment)
            elif language == 'python':
                run(f"python3 - <<'END'\n{body}END\n", folder, environment)
            elif language == 'yaml':
                raise Refused('the first line of a file is a comment with its name, as in: # ring.yaml')
            elif language == 'text':
                compare(body, said)
        except Refused as problem:
            raise Refused(f'line {line}: {problem}') from None
    for name, start in files.items():
        if name not in commands[start:]:
            raise Refused(f'no command after the file {name} uses it')
    return skipped


def chosen(name):
    """Whether $GTEST_FILTER selects this name, by GoogleTest's rules."""
    wanted, _, unwanted = os.environ.get('GTEST_FILTER', '*').partition('-')
    matches = [any(fnmatch.fnmatchcase(name, pattern) for pattern in patterns.split(':') if pattern)
               for patterns in (wanted or '*', unwanted)]
    return matches[0] and not matches[1]


def main():
    gossamer = Path(sys.argv[1]).resolve()
    options = [word for word in sys.argv[2:] if word.startswith('--gtest_output=xml:')]
    pages = [Path(word).resolve() for word in sys.argv[2:] if word not in options]
    environment = {name: value for name, value in os.environ.items()
                   if not name.startswith('GOSSAMER_') or name == 'GOSSAMER_LIBRARY'}
    environment |= {'GOSSAMER': str(gossamer), 'PATH': f"{gossamer.parent}:{PYTHON / 'bin'}:{environment['PATH']}"}
    suite = ElementTree.Element('testsuite', name='Pages')
    failed = 0
    for page in pages or [ROOT / 'README.md', *sorted((ROOT / 'docs').glob('*.md'))]:
        name = page.stem.replace('-', '_')
        if not chosen(f'Pages.{name}'):
            continue
        print(f'[ RUN      ] Pages.{name}', flush=True)
        start = time.monotonic()
        case = ElementTree.SubElement(suite, 'testcase', classname='Pages', name=name, status='run', result='completed')
        with tempfile.TemporaryDirectory(prefix='gossamer-docs-') as scratch:
            folder = Path(scratch) / 'gossamer'
            shutil.copytree(ROOT, folder, ignore=shutil.ignore_patterns('.git', 'build*', 'out', '__pycache__'))
            (folder / 'build' / 'release').mkdir(parents=True)
            (folder / 'build' / 'release' / 'cli').symlink_to(gossamer.parent)
            try:
                for line, reason in run_page(page.read_text(), folder, environment):
                    block = ElementTree.SubElement(suite, 'testcase', classname='Pages', name=f'{name}, line {line}',
                                                   status='run', result='skipped')
                    ElementTree.SubElement(block, 'skipped', message=reason)
            except Refused as problem:
                failed += 1
                print(problem)
                ElementTree.SubElement(case, 'failure', message=str(problem))
        case.set('time', f'{time.monotonic() - start:.3f}')
        result = '[       OK ]' if case.find('failure') is None else '[  FAILED  ]'
        print(f'{result} Pages.{name} ({1000 * (time.monotonic() - start):.0f} ms)', flush=True)
    if options:
        root = ElementTree.Element('testsuites')
        root.append(suite)
        ElementTree.ElementTree(root).write(options[0].partition(':')[2])
    return 1 if failed else 0


if __name__ == '__main__':
    sys.exit(main())
