"""A new interpreter that gets the script's modules computes what the script itself does."""

import subprocess
import sys
import textwrap

import pytest

# It runs after the lines of a test. The new interpreter finds the sources in another directory.
COMPARE = """
import os, pickle, subprocess, sys
from gossamer._runtime.shipment import Packer

shipment, _ = Packer().pack(observe)
print(observe(), flush=True)
os.chdir("..")
os.rename("project", "sources")
code = "import pickle, sys; sys.path.append('sources'); print(pickle.load(sys.stdin.buffer).unpack()())"
sys.exit(subprocess.run([sys.executable, "-c", code], input=pickle.dumps(shipment)).returncode)
"""

SETTINGS = """
import abc, collections, concurrent.futures, contextlib, dataclasses, enum, functools, threading, typing
from random import random

import numpy

CONFIG = {"rate": 1, "optimizer": {"momentum": 0}}
TARGET = REMOVED = 1
STEPS = 0
LOCK = threading.Lock()
LOG = open("log", "w")
REGISTRY = {}
Rate = typing.NewType("Rate", float)
Pair = collections.namedtuple("Pair", "left right")
numpy.save("../mapped.npy", numpy.arange(3))
MAPPED = numpy.load("../mapped.npy", mmap_mode="r")


class Listed(abc.ABCMeta):
    def __init__(cls, name, bases, variables, **keywords):
        super().__init__(name, bases, variables)
        REGISTRY[variables["key"]] = cls


class Model(metaclass=Listed):
    key, width, children = "base", 1, []

    def __init_subclass__(cls, weight):
        Model.children.append(weight)

    def size(self):
        return self.width * TARGET

    @functools.cached_property
    def name(self):
        return self.key


class Wide(Model, weight=7):
    key = "wide"

    def size(self):
        return 10 * super().size()


class View:
    def __init__(self, values):
        self.values = values

    def __getattr__(self, name):
        return self.values[name]


class Flags(dict):
    def __init__(self, **values):
        super().__init__(values)
        self.__dict__ = self


VIEW, FLAGS = View(CONFIG), Flags(depth=1)


class Entry(typing.TypedDict):
    name: str


class Codec(enum.Enum):
    SIGN = 1, "bit"

    def __init__(self, bits, unit):
        self.unit = unit


@dataclasses.dataclass(frozen=True, slots=True)
class Options:
    codec: Codec
    sizes: list = dataclasses.field(default_factory=list)


OPTIONS = Options(Codec.SIGN)


@functools.cache
def target():
    return TARGET


@functools.singledispatch
def describe(value):
    return "any"


describe.register(int, lambda value: "int")


@contextlib.contextmanager
def counted():
    global STEPS
    with LOCK:
        STEPS += 1
    yield concurrent.futures.FIRST_COMPLETED


def schedule():
    return "constant"
"""


@pytest.fixture
def run(tmp_path):
    """Returns the lines that ``observe()`` gives in the script and in a new interpreter, and any errors."""

    def run(script, **modules):
        project = tmp_path / "project"
        for name, source in (modules | {"script": textwrap.dedent(script) + COMPARE}).items():
            file = project / f"{name.replace('__', '/', 1)}.py"
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(source)
        done = subprocess.run([sys.executable, "script.py"], cwd=project, capture_output=True, text=True)
        return done.stdout.splitlines(), done.stderr

    return run


def test_modules_arrive_as_they_are(run):
    script = """
        import dataclasses, random
        import pack.reader, settings
        from settings import CONFIG

        CONFIG.update(rate=2)
        optimizer = CONFIG["optimizer"]
        settings.TARGET, settings.Model.width = 3, 4
        settings.OPTIONS.sizes.append(5)
        settings.schedule = lambda: "cosine"
        del settings.REMOVED
        edited = open("settings.py").read().replace("10 * super()", "99 * super()")
        open("settings.py", "w").write(edited)

        def observe():
            import settings as again

            optimizer["momentum"] = 0.9
            settings.FLAGS.depth = 2
            random.seed(1)
            model = settings.REGISTRY["wide"]()
            with settings.counted() as value:
                return [
                    pack.reader.read(), again is settings, value, settings.STEPS, settings.target(),
                    model.size(), model.name, isinstance(model, settings.Model), settings.Model.children,
                    dataclasses.replace(settings.OPTIONS), settings.OPTIONS.codec.unit,
                    dataclasses.fields(settings.Options)[0].default is dataclasses.MISSING,
                    settings.schedule(), hasattr(settings, "REMOVED"), settings.random(),
                    settings.Pair(1, 2), settings.Rate(1), settings.MAPPED.filename, settings.MAPPED.tolist(),
                    settings.describe(1), settings.Entry(name="a"), settings.VIEW.rate, settings.FLAGS,
                ]
    """
    reader = "from settings import CONFIG\ndef read():\n    return CONFIG\n"
    lines, errors = run(script, settings=SETTINGS, pack__reader=reader)
    assert len(lines) == 2 and lines[0] == lines[1], errors
    assert "{'rate': 2, 'optimizer': {'momentum': 0.9}}, True, 'FIRST_COMPLETED', 1, 3, 120," in lines[1]


def test_a_patch_that_a_module_makes_at_its_import_uses_its_present_variables(run):
    patches = "import random, statistics\nrandom.seed(0)\nSCALE = 1\nstatistics.mean = lambda values: SCALE"
    script = """
        import patches, random, statistics

        patches.SCALE = 7
        random.seed()

        def observe():
            return statistics.mean([1, 3]), patches.SCALE, random.random() == random.Random(0).random()
    """
    lines, errors = run(script, patches=patches)
    assert lines == ["(7, 7, False)"] * 2, errors


UNCHANGED = """
import argparse, collections.abc, enum, logging.handlers, types
import numpy

ALL = numpy.ones(4)
HALF = ALL[:2]
SIZES = {"a": 1}
VIEW = types.MappingProxyType(SIZES)
PARSER = argparse.ArgumentParser()
PARSER.add_argument("--rate", type=float, default=argparse.SUPPRESS)
HANDLER = logging.handlers.BufferingHandler(10)
logging.getLogger("own").addHandler(HANDLER)
Choice = enum.Enum("Choice", {"SGD": 1, "DEFAULT": 1})

@collections.abc.Mapping.register
class Table: ...

def observe():
    ALL[:], SIZES["a"] = 3, 2
    logging.getLogger("own").error("one")
    is_registered = isinstance(Table(), collections.abc.Mapping)
    arguments = vars(PARSER.parse_args([]))
    return int(HALF.sum()), VIEW["a"], len(HANDLER.buffer), is_registered, arguments, Choice["DEFAULT"].name
"""


def test_what_the_script_has_not_changed_works_as_after_an_import(run):
    lines, errors = run("from unchanged import observe", unchanged=UNCHANGED)
    assert lines == ["(6, 2, 1, True, {}, 'SGD')"] * 2, errors


CHANGED = """
import functools, sys, types

class Frozen(dict):
    __getattr__ = dict.__getitem__

    def __setitem__(self, key, value):
        raise TypeError("frozen")

class Lazy(types.ModuleType): ...

sys.modules[__name__].__class__ = Lazy
CONFIG, FROZEN, OLD = {}, Frozen(rate=1), [1]
NEW = OLD

@functools.cache
def flags():
    return types.SimpleNamespace(depth=1)

@functools.singledispatch
def width(scale, config=CONFIG):
    return scale * config["width"]
"""


def test_changes_reach_everything_that_holds_an_object(run):
    script = """
        import pack.changed as changed

        changed.CONFIG.update(width=5)
        import model  # it reads that value

        changed.CONFIG.update(width=6)
        changed.FROZEN.update(rate=2)
        changed.flags().depth = 3
        changed.NEW = [4]
        open("pack/kernel.so", "w").close()

        def observe():
            held = changed.width(1), changed.FROZEN.rate, changed.flags().depth, changed.OLD, changed.NEW
            return model.WIDTH, *held
    """
    model = "from pack.changed import CONFIG\nWIDTH = CONFIG['width']"
    lines, errors = run(script, pack__changed=CHANGED, model=model)
    assert lines == ["(5, 6, 2, 3, [1], [4])"] * 2, errors


def test_other_modules_wait_for_their_import(run):
    script = """
        import pydoc, sys, late, early

        late.VALUE = 2
        del late

        def observe():
            name = "".join(["la", "te"])
            was_loaded = name in sys.modules and early.PID != os.getpid()
            module = pydoc.locate(name)
            return was_loaded, module.VALUE, module.SHARED is early.SHARED
    """
    early = "import os\nSHARED, PID = [], os.getpid()"
    lines, errors = run(script, early=early, late="from early import SHARED\nVALUE = 1")
    assert lines == ["(False, 2, True)"] * 2, errors


@pytest.mark.parametrize(
    ("statement", "found"),
    [("import first", ["first", "second"]), ("__import__(name)", ["first", "second", "third"])],
)
def test_finds_the_sources_that_a_function_may_import(run, statement, found):
    script = f"""
        from gossamer._runtime.shipment import Packer

        def train(name):
            {statement}

        packer = Packer()
        packer.pack(train)
        print([name for name in ("first", "second", "third") if packer.locations.get(name)])
        raise SystemExit
    """
    lines, errors = run(script, first="from second import part", second__part="", third="")
    assert lines == [str(found)], errors


@pytest.mark.parametrize("use", ["data.BATCHES['train']", "batches"])
def test_names_a_variable_that_cannot_be_sent(run, use):
    script = f"import data\nfrom data import BATCHES as batches\nobserve = lambda: bool({use})"
    _, errors = run(script, data="BATCHES = {'train': (n for n in range(3))}")
    assert "data.BATCHES: cannot pickle 'generator' object" in errors.splitlines()[-1]


@pytest.mark.long
def test_pytorch_keeps_its_settings_and_views(run):
    model = """
import torch

torch.set_default_dtype(torch.float64)
FLAT = torch.zeros(4)
HALVES = FLAT.chunk(2)

class Double(torch.autograd.Function):
    forward = staticmethod(lambda context, x: 2 * x)
    backward = staticmethod(lambda context, gradient: 2 * gradient)

class Net(torch.nn.Linear):
    @torch.enable_grad()
    def forward(self, x):
        return Double.apply(super().forward(x + FLAT))
"""
    script = """
        import model, torch

        torch.set_float32_matmul_precision("high")
        torch.backends.cudnn.deterministic = True

        def observe():
            torch.manual_seed(0)
            model.HALVES[1].add_(1)
            net = model.Net(4, 1)
            net(torch.ones(4)).backward()
            return net.weight.grad, torch.ones(1).dtype, torch.get_float32_matmul_precision()
    """
    lines, errors = run(script, model=model)
    assert lines == ["(tensor([[2., 2., 4., 4.]]), torch.float64, 'high')"] * 2, errors


def test_variables_keep_sharing_their_parts(run):
    model = """
import torch

MODEL = torch.nn.Linear(2, 1)  # another import draws other weights
OPTIMIZER = torch.optim.SGD(MODEL.parameters(), 1)
SCHEDULER = torch.optim.lr_scheduler.StepLR(OPTIMIZER, 1, gamma=0.5)
"""
    script = """
        import model, torch

        bias = model.MODEL.bias
        bias.register_hook(lambda gradient: 3 * gradient)
        start = bias.item()

        def observe():
            model.MODEL(torch.ones(2)).backward()
            model.OPTIMIZER.step()
            model.SCHEDULER.step()
            return round(bias.item() - start, 3), model.OPTIMIZER.param_groups[0]["lr"]
    """
    lines, errors = run(script, model=model)
    assert lines == ["(-3.0, 0.5)"] * 2, errors


def test_imports_do_not_undo_or_repeat_changes(run):
    settings = "import argparse\nCONFIG, LAYERS, MODELS, PARSER = {}, [], {}, argparse.ArgumentParser()"
    models = """
from settings import *
CONFIG.update(rate=2)
LAYERS.append(16)
PARSER.add_argument("--rate")
class Net: ...
MODELS["net"] = Net
"""
    script = """
        import models, plugin, cycle, settings

        settings.CONFIG["rate"] = 5
        settings.TEACHER = models.Net()

        def observe():
            is_net = isinstance(settings.TEACHER, settings.MODELS["net"])
            return settings.CONFIG, settings.LAYERS, is_net, len(models.Net.__subclasses__()), cycle.read()
    """
    modules = {
        "plugin": "import models\nclass Wide(models.Net): ...",
        "cycle": "X = 1\nfrom reader import read",
        "reader": "from cycle import X\ndef read():\n    return X",
    }
    lines, errors = run(script, settings=settings, models=models, **modules)
    assert lines == ["({'rate': 5}, [16], True, 1, 1)"] * 2, errors


EVALUATED_AT_IMPORT = """
import contextlib, functools, settings

class Small: size = 1
class Large: size = 2

class Net(Large if settings.IS_LARGE else Small):
    depth = 3

    @staticmethod
    def scale(by=settings.SCALE):
        return 11 * by

@contextlib.contextmanager
def scaled(by=settings.SCALE):
    yield 11 * by

@functools.cache
def cached(value):
    return 11 * value

@functools.singledispatch
def describe(value):
    return "any"
"""


def test_decorated_functions_and_classes_are_those_of_the_script(run):
    script = """
        import settings

        settings.IS_LARGE, settings.SCALE = True, 2
        import library

        settings.IS_LARGE, settings.SCALE = False, 5
        library.describe.register(int, lambda value: "int")
        library.Net.double = classmethod(lambda cls: 2 * cls.size)
        del library.Net.depth
        edited = open("library.py").read().replace("11 *", "999 *")
        open("library.py", "w").write(edited)

        def observe():
            net = library.Net
            with library.scaled() as value:
                results = value, net.scale(), library.cached(1), library.describe(1)
            return *results, net.double(), hasattr(net, "depth")
    """
    lines, errors = run(script, settings="IS_LARGE, SCALE = False, 1", library=EVALUATED_AT_IMPORT)
    assert lines == ["(22, 22, 11, 'int', 4, False)"] * 2, errors


def test_refuses_a_function_that_the_script_has_decorated(run):
    script = """
        import contextlib, library

        library.value = contextlib.contextmanager(library.value)
        observe = lambda: library.value().__enter__()
    """
    lines, errors = run(script, library="def value():\n    yield 1")
    assert lines == ["1"] and "library.value: the script has decorated it" in errors.splitlines()[-1]


def test_main_script_and_modules_share_their_objects(run):
    data = "import numpy\nRNG, AUTO = numpy.random.default_rng(0), object()\nCONFIG = {'size': AUTO}"
    script = """
        import data, functools
        from data import RNG

        data.CONFIG["rate"] = RATE = 1
        data.schedule = lambda: RATE

        @functools.lru_cache
        def doubled(value):
            return 2 * value

        class Lazy:
            @functools.cached_property
            def value(self):
                return doubled(2)

        def observe():
            global RATE
            RATE = 5
            return RNG is data.RNG, data.CONFIG["size"] is data.AUTO, data.schedule(), Lazy().value
    """
    lines, errors = run(script, data=data)
    assert lines == ["(True, True, 5, 4)"] * 2, errors


def test_objects_keep_their_references_to_themselves_and_to_shared_parts(run):
    library = """
import numpy, random, types

class Trainer:
    def __init__(self):
        self.seed, self.epoch = random.random(), 0
        self.callback = types.SimpleNamespace(trainer=self)

TRAINER, A, B = Trainer(), types.SimpleNamespace(), types.SimpleNamespace()
"""
    script = """
        import library, numpy

        library.A.rng = library.B.rng = numpy.random.default_rng(0)

        def observe():
            library.TRAINER.epoch = 7
            return library.TRAINER.callback.trainer.epoch, library.A.rng is library.B.rng
    """
    lines, errors = run(script, library=library)
    assert lines == ["(7, True)"] * 2, errors


def test_values_that_an_import_derives_from_changed_settings(run):
    library = """
import dataclasses, functools, settings

@functools.cache
def load(split):
    return settings.SIZE

@dataclasses.dataclass
class Options:
    size: int = settings.SIZE

SAMPLES = load("train")
"""
    script = """
        import dataclasses, settings

        settings.SIZE = 500
        import library

        def observe():
            options = library.Options
            return library.load("train"), options().size, dataclasses.fields(options)[0].default
    """
    lines, errors = run(script, settings="SIZE = 10", library=library)
    assert lines == ["(500, 500, 500)"] * 2, errors


@pytest.mark.parametrize("base", ["enum.Enum", "typing.NamedTuple"])
def test_refuses_a_class_that_would_keep_other_values(run, base):
    script = "import settings\nsettings.SIZE = 500\nimport library\nobserve = lambda: 1"
    library = f"import enum, settings, typing\nclass Options({base}):\n    size: int = settings.SIZE"
    lines, errors = run(script, settings="SIZE = 10", library=library)
    assert lines == ["1"] and "the class library.Options has other values" in errors.splitlines()[-1]


def test_refuses_a_callable_whose_attributes_cannot_be_sent(run):
    library = """
class Model:
    weight = 0

    def __call__(self):
        return self.weight

    def __reduce__(self):
        raise TypeError("use its state")

MODEL = Model()
"""
    lines, errors = run(
        "import library\nlibrary.MODEL.weight = 3\nobserve = lambda: library.MODEL()", library=library
    )
    assert lines == ["3"] and "library.MODEL: use its state" in errors.splitlines()[-1]
