"""Binding of the C++ runtime. See runtime/worker/worker.h and script.h for the semantics of each call."""

import enum
from collections.abc import Callable, Sequence
from typing import Any, ClassVar, Protocol, TypeAlias

# A contiguous tensor, array or buffer. Arguments with the wrong dtype or strides raise TypeError.
_Floats: TypeAlias = Any
_Bytes: TypeAlias = Any
# The name, safetensors dtype and shape of each tensor.
_TensorHeaders: TypeAlias = Sequence[tuple[str, str, list[int]]]

JOURNAL_NAME: str
PLACEMENT_KEYS: list[str]
STATE_CHECK_INTERVAL: int

class ErrorCode(enum.Enum):
    WOULD_BLOCK = ...
    INVALID_ARGUMENT = ...
    NOT_FOUND = ...
    IO = ...
    CORRUPT = ...
    UNSUPPORTED = ...
    PEER_GONE = ...
    TIMED_OUT = ...
    VERSION = ...
    ADDRESS_IN_USE = ...
    INTERRUPTED = ...
    DIVERGED = ...
    INTERNAL = ...
    FINISHED = ...
    EVICTED = ...
    ABORTED = ...

class Attendance(enum.Enum):
    ALONE = ...
    REQUIRED = ...
    OPTIONAL = ...

class StateSource(enum.Enum):
    NONE = ...
    EXACT = ...
    AVERAGED = ...
    PEER = ...
    WEIGHTS = ...

class _StateProvider(Protocol):
    def update_model(self) -> None:
        """Brings the arrays of Worker.set_model() up to date for an automatic checkpoint."""
    def model_changed(self) -> None:
        """Copies the flat model back, after a checkpoint has changed it and was then given up."""
    def measure_state(self, recent: bool) -> list[tuple[str, float, bool]]:
        """Returns (name, largest magnitude, is_buffer) for the buffers and the optimizers' state.

        ``recent`` marks the check of every STATE_CHECK_INTERVAL-th step, which may be one step late.
        """
    def export_state(
        self, with_parameters: bool
    ) -> tuple[bytes, list[tuple[str, str, list[int], _Bytes, bool]]]:
        """Returns metadata and, for each tensor, (name, safetensors dtype, shape, bytes, is_model)."""
    def import_state(self, metadata: bytes, source: StateSource, reset_momentum: bool) -> None:
        """Loads saved state. May call Worker.read_tensor(), but no other method of the worker.

        ``reset_momentum`` says that the optimizers' momentum is another peer's, and should start from zero.
        """

class _Ending(Protocol):
    """The callbacks of FinishOptions. They may call the worker, but must not close it."""

    def after_rounds(self) -> None: ...
    def evaluate(self) -> tuple[float, float] | None:
        """Returns the loss and the accuracy, or None if the evaluation has failed."""
    def model_file(self) -> tuple[_TensorHeaders, Callable[[int], Any], dict[str, str]]:
        """Returns the tensors, a function for the bytes of one of them on the CPU, and the metadata."""
    def combine_buffers(self, source: int | None) -> None: ...

def version() -> str: ...
def exit_code(code: ErrorCode, saved: bool = False) -> int: ...
def exit_with_failure_later() -> None:
    """Makes this process exit with code 1 if it would otherwise exit with code 0."""

def accept_signal_only_from(owner: int, signal: int, /) -> None: ...
def choose_sample(
    size: int, tensors: int, model_size: int, process: int, processes: int, /
) -> tuple[int, int, int]:
    """Returns the first element, the stride and the count."""

def damped_columns(shapes: Sequence[Sequence[int]], /) -> list[int]: ...
def max_magnitude(address: int, count: int, float_type: int, /) -> float:
    """Returns the largest magnitude, or NaN, in an array in host memory."""

def read_strided(samples: Sequence[tuple[int, int, tuple[int, int, int]]], /) -> bytearray:
    """Takes the address, float type and ``choose_sample()`` of host arrays. Returns float32 values."""

def slice_size(size: int, local_world_size: int, /) -> int: ...
def check_device(device: int, /) -> None:
    """Raises an error if the runtime cannot use this CUDA device."""

def launch_info() -> tuple[int, int, str]:
    """Returns the rank, world size and rendezvous address that the launcher provides."""

def partition(
    samples: int,
    labels: Sequence[int],
    peers: int,
    scheme: str,
    alpha: float | None,
    shards: int | None,
    min_samples: int,
    seed: int,
    /,
) -> list[list[int]]:
    """Returns the sample indices of each peer. ``labels`` is empty or numbers the classes from 0."""

def add_late_values(directory: str, values: list[tuple[int, int, str, float]], /) -> None:
    """Adds values, each with its peer, step and name, to the metrics and the report of a run."""

def read_summary(directory: str, /) -> str:
    """Returns a run's summary as JSON. For an unfinished run, it is derived from the metrics."""

class Terminated(BaseException):
    """Unwinds a simulated peer that has crashed, or whose simulation has ended."""

class SimulatedProcess:
    """See simulator/script.h."""

    rank: int
    index: int
    crashed: bool
    def host(self, options: Options, /) -> None:
        """Makes ``options`` join the simulated run as this process."""
    def run(self, script: Callable[[], tuple[ErrorCode, bytes] | None], /) -> None: ...

class Simulation:
    """See simulator/script.h."""

    running: int | None
    steps: int
    seconds: float
    @staticmethod
    def create(peers: int, network: Network, /) -> Simulation: ...
    def run(
        self, start_thread: Callable[[SimulatedProcess], None], activate: Callable[[int], None], /
    ) -> None:
        """Calls ``activate(index)`` whenever a different process is about to run Python code."""
    def cancel(self) -> None: ...

def config_keys() -> list[str]: ...
def shorthand_key(section: str, value: str, /) -> str:
    """Returns the key within a config section that a scalar sets, or an empty string."""

def check_values(origin: str, sets: Sequence[tuple[str, str]], /) -> None:
    """Validates pairs of config key and YAML value, each by itself."""

def parse_yaml(text: str, origin: str, /) -> Any:
    """Returns nested dicts and lists of strings."""

def parse_bytes(text: str, origin: str, /) -> int: ...
def parse_seconds(text: str, origin: str, /) -> float: ...
def format_bytes(count: float, /) -> str: ...
def format_duration(seconds: float, /) -> str: ...
def student_t_quantile(degrees_of_freedom: float, probability: float, /) -> float: ...

class TrialConfig:
    """The config of one run of a sweep. ``steps``, ``epochs`` and ``seconds`` are the trainer's length."""

    steps: int
    epochs: float
    seconds: float
    peers: int
    local_steps: int
    average_every: int
    ratio_warmup: int
    depends_on_timing: bool
    supports_time_limit: bool
    @staticmethod
    def load(
        base: str,
        layers: Sequence[tuple[str, Sequence[tuple[str, str]]]],
        external_loop: bool,
        simulated: bool,
        /,
    ) -> TrialConfig: ...
    def check(self) -> None: ...
    def to_yaml(self) -> str: ...
    def set_seed(self, stream: str, seed: int, /) -> None: ...
    def make_probe(self) -> None:
        """Keeps the communication, and minimizes the computation."""
    def hold_out(self, fraction: float, /) -> None:
        """Evaluates on this fraction of the training set instead of the test set."""
    def with_data(self, contents: str, /) -> TrialConfig:
        """Returns a copy that holds the dataset, which is cached by a hash of the files' ``contents``."""
    def simulate(
        self, network: Network, points: int, evaluate: bool, out: str, /
    ) -> tuple[list[dict[str, float]], str]:
        """Runs the built-in trainer. Returns its curve, and its error or an empty string."""

class FrameworkJob:
    def __init__(self, directory: str, steps: int, epochs: float, /) -> None: ...
    @staticmethod
    def default_directory(fresh: str, earlier: Sequence[str], /) -> str: ...
    def begin(
        self, requested: str, latest: bool, existing: Sequence[str], overwrite: bool, /
    ) -> tuple[str, bool, str, bool, bool]:
        """Returns the fields of ``FrameworkJob::Start``."""
    def check_division(self, division: str, remedy: str, /) -> None: ...
    def record(self, path: str, step: int, epoch: float, division: str, /) -> None: ...
    def begin_alone(self, step: int, epoch: float, division: str, /) -> str: ...
    def end_alone(self, complete: bool, /) -> None: ...
    def finish(self) -> None: ...

class StopPolicy:
    def should_exit_now(self, signal: int, /) -> bool: ...

class Network:
    random: bool
    @staticmethod
    def load(network: tuple[bool, str], faults: tuple[bool, str], /) -> Network:
        """Each argument is (True, path) or (False, YAML text)."""

class Topology:
    peers: int
    period: int
    def __init__(self, yaml: str, /) -> None: ...
    @staticmethod
    def from_node_link(json: str, /) -> Topology: ...
    def to_yaml(self) -> str: ...
    def edges(self, round: int, /) -> list[tuple[int, int, float]]:
        """Returns (sender, receiver, weight) for each edge and self weight."""
    def draw(self) -> str: ...
    def check(self, parameters: int | None, eta: float | None) -> str:
        """Returns the report as JSON."""
    def round_time(self, network: Network, payload_bytes: float, /) -> float: ...

class HostDiscovery:
    """See runtime/worker/host_discovery.h."""

    rank: int
    local_world_size: int
    obstacle: str
    messages: list[str]
    root_prefix: str

class Options:
    name: str
    config_file: str
    arguments: list[tuple[str, str]]
    consistency: list[tuple[str, str]]
    output_dir: str | None
    force: bool
    continues: bool
    header_size: int
    device: int | None
    def use_torch_allocator(self, library: str, device: int, /) -> None:
        """Takes device memory from PyTorch. ``library`` is libtorch_cpu.so, and device -1 is the CPU."""
    def add_tensor(self, name: str, shape: Sequence[int], bf16: bool = False) -> None: ...
    def supports_segments(self) -> bool:
        """Whether a vector may consist of several arrays, including 16-bit ones. Resolves the config."""
    def set_stack_dump(self, signal: int, fd: int) -> None: ...
    def is_elastic(self) -> bool: ...
    def discover_hosts(self, parameters: int, world_size: int, message: str, /) -> HostDiscovery:
        """Collective: exchanges ``message`` if the hosts should become peers. Call it after set_launch()."""
    def discover_nodes(self, message: str, /) -> HostDiscovery:
        """Exchanges ``message`` between one process of each node, if nodes have separate process groups."""
    def set_launch(self, rank: int, peers: int, rendezvous: str, /) -> None: ...
    def set_node(
        self,
        local_rank: int,
        local_world_size: int,
        sharded: bool,
        node_rank: int,
        num_nodes: int,
        rendezvous: str,
    ) -> None: ...
    def set_node_size(self, size: int, /) -> None: ...
    def reduces_exactly(self) -> bool:
        """Whether Worker.gradient() will compute the plain float32 mean of the current gradients.

        This resolves the config, so call it after set_launch() or set_node().
        """

def set_topology_function(options: Options, function: Callable[[int, int], Topology], /) -> None:
    """``function`` takes the round and the number of peers."""

class Worker:
    # Read-only properties.
    rank: int
    peers: int
    local_rank: int
    local_world_size: int
    standalone: bool
    rejoined: bool
    in_dry_run: bool
    server: int | None
    aggregator: int | None
    algorithm: str
    config: str
    output_dir: str
    elastic: bool
    asynchronous: bool
    run_id: str
    requires_plain_sgd: bool
    exchanges_gradients: bool
    averages_gradients: bool
    needs_gradients: bool
    steps: int  # this peer's own count
    job_step: int
    exchanged: bool
    node_confirmed_step: bool
    next_step_reads_model: bool
    in_exact_start: bool
    sees_update: bool
    averages_exactly: bool
    compares_gradients: bool
    record_due: bool  # the last step has a metrics record
    fixed_lr_scale: float | None  # None for `auto`
    max_lr_scale: float
    agreement: float | None
    usage: dict[int, tuple[float, float, bool]]  # overlap, updates and due; see parameter_usage.h
    row_overlaps: dict[int, tuple[float, float]]  # shared and correlation; see gossip/update/row_overlap.h
    row_sample_size: int
    optimizer_average_due: bool
    loop_requirement: str
    has_pending_state: bool
    rejoins: int
    checkpoint_dir: str
    saves_checkpoints: bool
    requests_checkpoints: bool
    buckets: list[tuple[int, int]]  # element ranges; empty without layerwise overlap

    def __init__(self, options: Options, local_all_gather: Callable[[bytes], list[bytes]] | None) -> None: ...
    def set_model(self, model: Sequence[_Floats]) -> None: ...
    def set_stream(self, stream: int, /) -> None: ...
    def start(self, provider: _StateProvider) -> None: ...
    def gradient(self, gradient: Sequence[_Floats], lr: float, bucket: int | None = None) -> None: ...
    def overlaps_gradient(self, size: int, /) -> bool: ...
    def begin_gradient(self, tensors: Sequence[tuple[int, bool]], /) -> None:
        """Takes the size of each segment, and whether it is bfloat16."""

    def add_gradient(self, part: Sequence[_Floats], missing: float) -> None:
        """``missing`` is the share of the gradient that precedes ``part``, for the simulator's clock."""

    def discard_gradient(self) -> None: ...
    def begin_update(self, momentum: list[tuple[int, int, float]], /) -> None:
        """``momentum`` has the offset, size and momentum of ranges of the model, in order."""

    def end_update(
        self, tensors: Sequence[tuple[int, int, int, float, bool, float, float]], first: int, size: int, /
    ) -> None:
        """Takes the ``TensorUpdate`` of whole tensors, and the range of this process's slice."""

    def step(self, lr: float, loss: float, /) -> None: ...
    def multipliers(
        self,
        keys: Sequence[int],
        normalization: tuple[float, float, float, bool, bool],
        spike_share: float,
        /,
    ) -> tuple[float, float, list[float]]:
        """Returns the fields of ``Multipliers``; see gossip/update/shadow_optimizer.h."""

    def observe_update(
        self,
        tensors: Sequence[tuple[int, int, bool, int, bool]],
        values: _Floats,
        steps: Sequence[float],
        normalization: tuple[float, float, float, bool, bool],
        lr_scale: float,
        second_moment: float,
        averaged: bool,
        /,
    ) -> None: ...
    def take_agreement_warning(self) -> str | None: ...
    def observe_usage(self, step: int, unused: Sequence[int], updated: Sequence[int], /) -> None: ...
    def observe_rows(self, table: int, step: int, sample: Sequence[int], /) -> None: ...
    def forget_lr_scale(self, key: int, /) -> None: ...
    def save_lr_scale(self) -> bytes: ...
    def load_lr_scale(self, state: bytes, own: bool, keeps_shadow: bool, /) -> None: ...
    SKETCH_SIZE: ClassVar[int]
    MAX_PIECES: ClassVar[int]
    def estimate_mean(self, name: str, /) -> list[tuple[float, float, float]]:
        """Returns the start, weight and offset of each piece of a ``BatchStatistics::Estimate``."""
    def estimate_squared_norm(self, name: str, subset: int, /) -> list[tuple[float, float, float]]: ...
    def squared_norm_at(self, name: str, subset: int, own: float, /) -> float: ...
    def sketch_gradient(self, parts: tuple[int, int], size: int, seed: int, sums: tuple[int, int], /) -> None:
        """See kernels/gradient_sketch.h. The arrays are given by address and length."""

    def observe_statistic(
        self, name: str, value_and_sketch: _Floats, averaged: bool, subset: int, /
    ) -> None: ...
    def spike_limit(self, name: str, max_norm: float, subset: int, /) -> float: ...
    def offer_gradient(self, name: str, value_and_sketch: _Floats, /) -> None: ...
    def wait_for_squared_norm(self) -> float | None: ...
    def enter_barrier(self) -> None: ...
    def save_statistics(self) -> bytes: ...
    def load_statistics(self, state: bytes, own: bool, /) -> None: ...
    def between_steps(self) -> bool: ...
    def extend_hang_timeout(self, extension_s: float) -> float: ...
    def share_eviction(self) -> None: ...
    def flush(self, lr: float, /) -> None: ...
    def applied_gradient(self, magnitudes: list[float], /) -> None: ...
    def check_model(self) -> None: ...
    def accept_model(self) -> None: ...
    def reset_algorithm(self) -> None: ...
    def finish(self, lr: float, ending: _Ending, saves_replicas: bool, /) -> None: ...
    def average_model(self) -> None: ...
    def drain_checkpoint(self) -> None: ...
    def leave(self) -> None: ...
    def abort(self, code: ErrorCode, message: bytes, /) -> bool:
        """Returns whether a checkpoint was committed for this exit."""

    def close(self) -> None: ...
    def log(self, name: str, value: float, /) -> None: ...
    def record(self, lr: float, /) -> None: ...
    def begin_evaluation(self, attendance: Attendance, /) -> bool: ...
    def end_evaluation(self, wait: bool, /) -> None: ...
    def retire_from_evaluations(self) -> None: ...
    def stats(self) -> dict[str, Any]: ...
    def average(self, input: _Floats, output: _Floats) -> None: ...
    def average_statistic(self, input: _Floats, output: _Floats) -> None: ...
    def barrier(self) -> None: ...
    def broadcast(self, data: _Bytes, root: int) -> None: ...
    def set_caller(self, name: str, /) -> None: ...
    def all_gather(self, data: bytes, /) -> list[bytes]: ...
    def set_topology(self, topology: Topology, /) -> None: ...
    def send_receive(
        self, data: bytes, send_to: Sequence[int], receive_from: Sequence[int], /
    ) -> dict[int, bytes]: ...
    def measure_links(self) -> list[tuple[float, float]]:
        """Returns the latency and throughput of each link, ordered by sender and then by receiver."""
    def send(self, to: int, topic: str, text: str, /) -> None: ...
    def receive(self, topic: str, /) -> list[tuple[int, str]]: ...
    def set_monitor(self, monitor: Callable[[], None], /) -> None:
        """Makes calls that block run ``monitor`` twice per second, except in simulations."""

    def read_tensor(self, name: str, /) -> bytearray: ...
    def save_algorithm_state(self) -> bytearray: ...
    def load_algorithm_state(self, state: _Bytes) -> None: ...
    def resume(self, directory: str, /) -> StateSource: ...
    def continue_in(self, directory: str, /) -> StateSource: ...
    def start_from(self, directory: str, /) -> bool: ...
    def start_at(self, step: int, /) -> bool: ...
    def continues_loop(self, completed: int, total: int, unit: str, /) -> bool: ...
    def interrupt_loop(self) -> None: ...
    def check_peers(self) -> None:
        """Raises PeerLostError if a peer of a fixed run is known to have failed."""
    def agree_to_stop(self) -> bool: ...
    def begin_step(self) -> None: ...
    def end_iteration(self) -> None: ...
    def set_total(self, total: int | None) -> None: ...
    def end_loop(self, completed: int, total: int, unit: str, /) -> None: ...
    def claim_checkpoint_dir(self, directory: str, /) -> None: ...
    def save_checkpoint(self, directory: str, keep: int | None) -> None: ...
    def wait_for_checkpoint(self) -> tuple[int, str]:
        """Returns the checkpoint's step and an error message, which is empty on success."""
    def request_stop(self) -> None: ...
