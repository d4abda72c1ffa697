"""Records which branches of the package `gossamer` a tree of processes takes.

coverage.py traces every call within PyTorch too, and loses the data of peers that a test kills. Here, the
package is instead compiled with a probe at the start of each branch. A probe sets one byte of a file that all
processes map, so nothing has to be saved at exit.

Each `if`, `for` and `while` statement has two branches, called `true` and `false`, and each
`case` has one. Further probes, called `entered`, are in functions and exception handlers.
"""

import ast
import builtins
import functools
import importlib.machinery
import importlib.util
import marshal
import mmap
import sys
from pathlib import Path

PACKAGE = Path(__file__).resolve().parents[2] / "python" / "gossamer"
SOURCES = sorted(PACKAGE.rglob("*.py"))
KINDS = ("true", "false", "entered")
MAX_LINES = 2000
# The file has one byte for each source file, line and kind.
FILE_SIZE = len(SOURCES) * MAX_LINES * len(KINDS)
# The mapping is a built-in name, because cloudpickle would try to send a global variable to other processes.
MAPPING = "__branch_probes__"


@functools.cache
def probe_name(offset: int) -> str:
    """Returns a name such as `_optim/groups.py:12:true`."""
    position, kind = divmod(offset, len(KINDS))
    source, line = divmod(position, MAX_LINES)
    return f"{SOURCES[source].relative_to(PACKAGE)}:{line}:{KINDS[kind]}"


def is_branching(node: ast.AST) -> bool:
    if isinstance(node, ast.If | ast.While):
        return ast.unparse(node.test) not in ("True", "TYPE_CHECKING")
    return isinstance(node, ast.For)


def instrument(source: Path) -> tuple[ast.Module, list[int]]:
    """Returns the syntax tree of a source file with probes, and their offsets."""
    tree = ast.parse(source.read_bytes())
    first_position = SOURCES.index(source) * MAX_LINES
    offsets = []

    def probe(node: ast.AST, kind: str) -> ast.stmt:
        assert node.lineno < MAX_LINES, f"{source} is too long; raise MAX_LINES"
        offsets.append((first_position + node.lineno) * len(KINDS) + KINDS.index(kind))
        statement = ast.parse(f"if {MAPPING} is not None: {MAPPING}[{offsets[-1]}] = 1").body[0]
        return ast.increment_lineno(statement, node.lineno - 1)

    for node in list(ast.walk(tree)):
        if is_branching(node):
            node.body.insert(0, probe(node, "true"))
            node.orelse.insert(0, probe(node, "false"))
        elif isinstance(node, ast.match_case):
            node.body.insert(0, probe(node.pattern, "true"))
        elif isinstance(node, ast.FunctionDef) and ast.get_docstring(node):
            node.body.insert(1, probe(node, "entered"))
        elif isinstance(node, ast.FunctionDef | ast.ExceptHandler):
            node.body.insert(0, probe(node, "entered"))
    return tree, offsets


class Loader(importlib.machinery.SourceFileLoader):
    """Loads a module with probes. Its bytecode is cached separately, in `directory`."""

    def __init__(self, name: str, path: str, directory: Path) -> None:
        super().__init__(name, path)
        self._directory = directory

    def get_code(self, name):
        source = Path(self.path).resolve()
        version = importlib.util.source_hash(self.path.encode() + source.read_bytes()).hex()
        cached = self._directory / f"{SOURCES.index(source)}-{version}.bytecode"
        if cached.exists():
            return marshal.loads(cached.read_bytes())
        tree, _ = instrument(source)
        code = compile(tree, self.path, "exec", dont_inherit=True)
        self.set_data(str(cached), marshal.dumps(code))  # atomic
        return code


class Probes:
    """Adds probes to the modules that this process imports from now on. `path` has FILE_SIZE bytes."""

    def __init__(self, path: str) -> None:
        self._directory = Path(path).parent
        with open(path, "r+b") as file:
            self._mapping = mmap.mmap(file.fileno(), FILE_SIZE)
        self.enable(True)
        sys.meta_path.insert(0, self)

    def enable(self, enabled: bool) -> None:
        """Switches the probes of this process and its future forks on or off."""
        setattr(builtins, MAPPING, self._mapping if enabled else None)

    def find_spec(self, name, path=None, target=None):
        if name.partition(".")[0] != PACKAGE.name:
            return None
        spec = importlib.machinery.PathFinder.find_spec(name, path)
        if not spec or not spec.origin or Path(spec.origin).resolve() not in SOURCES:
            return None
        spec.loader = Loader(name, spec.origin, self._directory)
        return spec

    def take(self) -> list[int]:
        """Returns the offsets of the probes that any process has reached since the last call."""
        offsets = []
        offset = self._mapping.find(b"\1", 0)
        while offset >= 0:
            self._mapping[offset] = 0
            offsets.append(offset)
            offset = self._mapping.find(b"\1", offset)
        return offsets
