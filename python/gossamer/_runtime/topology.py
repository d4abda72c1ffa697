"""Communication graphs.

``graph_sources`` converts matrices and networkx graphs; the C++ library does everything else.
"""

from __future__ import annotations

import copy
import functools
import hashlib
import json
import os
from collections.abc import Callable, Mapping, Set
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy
from numpy.typing import NDArray

from .._core import Group, read_yaml
from .._core import Topology as NativeTopology
from .errors import ConfigError
from .graph_sources import dump_section, is_graph, is_sparse, rounds_to_section, section_of
from .validate import load_network, to_plain

if TYPE_CHECKING:
    import networkx


class Topology:
    """An immutable communication graph, or schedule of graphs, with its mixing weights.

    It is accepted wherever a topology is, can be pickled and compared, and is drawn inline in notebooks::

        gossamer.Topology("base", 25, k=2)
        gossamer.Topology("cluster.yaml")
        gossamer.Topology(networkx.petersen_graph(), weights="lazy", name="Petersen")

    ``source`` is one of the following:

    - The name of a family, such as ``"ring"``.
    - A topology file, or a file with a graph, an edge list or matrices. It is read immediately.
    - A dict with the keys of a topology file.
    - A dict from each rank to the ranks that it sends to, such as ``{0: [1, 2], 1: [0], 2: [0]}``.
    - A networkx graph, whose edges point from sender to receiver. Nodes 0 to n - 1 are the ranks;
      other nodes are ranked in insertion order. Strings become the peers' names, and the node
      attributes ``host``, ``port``, ``gpu``, ``env`` and ``share`` are those of a topology file.
      The edge attribute ``weight`` is the mixing weight; a rule such as ``weights="metropolis"``
      replaces it, and may also be an attribute of the graph. Results show the graph's ``name`` with
      a hash of its edges, unless you pass ``name``.
    - A matrix of shape ``(peers, peers)``, as an array, tensor, sparse array or nested list.
      ``W[i, j]`` is the weight that peer ``i`` gives to peer ``j``. A matrix of zeros and ones is
      an adjacency matrix and gets the standard weights, unless ``weights`` is ``"explicit"``,
      ``"row-stochastic"`` or ``"column-stochastic"``. If it is also stochastic, you must pass one of
      these or a rule such as ``"standard"``.
    - A sequence of graphs or matrices, one per round, which repeats.
    - A function that takes the number of a round, and returns any of these. The result is the schedule
      of its first ``rounds`` graphs, which repeats.
    - Another ``Topology``.

    Args:
        source: The graph, in one of the forms above.
        peers: The number of peers. A family without it adapts to the run, but cannot be analysed.
        rounds: For a function, and required there: the number of rounds to evaluate.
        **options: Further keys of a topology file, such as ``weights``, ``directed``, ``seed``, ``name`` or
            the options of the family.

    Raises:
        ConfigError: The graph, its weights or an option is invalid.
        TypeError: ``source`` has an unsupported type.
    """

    def __init__(
        self, source: Any, peers: int | None = None, *, rounds: int | None = None, **options: Any
    ) -> None:
        if callable(source):
            of_schedule: dict[str, Any] = {
                key: options.pop(key) for key in ("name", "allow_disconnected") if key in options
            }
            section = _evaluate(source, peers, rounds, options)
            options = of_schedule
        elif rounds is not None:
            raise ConfigError("`rounds` applies only to a topology function; remove it")
        else:
            section = _to_section(source, options.get("weights"))
        self._label = ""
        if "file" in section:
            self._label = Path(section["file"]).stem
            requests: dict[str, Any] = {
                key: options[key] for key in ("weights", "allow_disconnected") if key in options
            }
            if "directed" in options:  # it says how to read the file
                requests["directed"] = options.pop("directed")
            section = _resolve(NativeTopology(dump_section(section | requests)), section)
        size = _count_peers(section.get("peers", peers))
        if peers is not None:
            if size != peers:
                raise ConfigError(f"the topology has {size} nodes, not {peers}; use one node per peer")
            section = {"peers": peers, **section}
        self._section = dump_section(section | options)
        self._is_sized = size is not None
        if self._is_sized:
            _ = self._native  # validates it
        if is_graph(source) and source.name:
            # networkx keeps the name when a graph is edited, so the name alone would merge different runs.
            self._label = f"{source.name} ({self._digest()})"
        elif callable(source):
            self._label = f"{topology_label(source)} ({self._digest()})"

    def _digest(self) -> str:
        return hashlib.sha256(dump_section(self._config).encode()).hexdigest()[:6]

    @functools.cached_property
    def _native(self) -> NativeTopology:
        if not self._is_sized:
            raise ConfigError(f"the topology {self} has no size; pass the number of peers to Topology()")
        return _parse(self._section)

    @functools.cached_property
    def _config(self) -> dict[str, Any]:
        section: dict[str, Any] = json.loads(self._section)
        if self._is_sized:
            section = _resolve(self._native, section)
            # A run resizes a single graph to its number of peers, but rejects a schedule of another size.
            if "graph" in section:
                section["schedule"] = [section.pop("graph")]
        return section

    @property
    def peers(self) -> int:
        """The number of peers."""
        return self._native.peers

    @property
    def period(self) -> int:
        """The number of rounds after which the schedule repeats: 1 if it is static, 0 if it never does."""
        return self._native.period

    def matrices(self, rounds: int | None = None) -> NDArray[numpy.float64]:
        """Returns the mixing matrices, with shape ``(rounds, peers, peers)``.

        ``W[r, i, j]`` is the weight that peer ``i`` gives to peer ``j`` in round ``r``.

        Args:
            rounds: The number of rounds. The default is one period; a random schedule has no default.
        """
        if rounds is None:
            if self.period == 0:
                raise ConfigError(f"{self} never repeats; pass the number of rounds")
            rounds = self.period
        matrices = numpy.zeros((rounds, self.peers, self.peers))
        for index, matrix in enumerate(matrices):
            senders, receivers, weights = zip(*self._native.edges(index))
            matrix[receivers, senders] = weights
        return matrices

    def check(self, *, parameters: int | None = None, eta: float | None = None) -> dict[str, Any]:
        """Analyses the structure, mixing rate and traffic, like ``gossamer topology check --json``.

        Args:
            parameters: The model size for the traffic estimates. The default is one million.
            eta: The learning rate times the curvature, for the predictions. The default is 0.01.

        Returns:
            ``spectral_gap``, ``effective_neighbours``, ``rounds_to_consensus``, ``degree_max``, ``connected``
            and the other values that the topology guide describes. Those that do not apply are None.
        """
        if eta is not None and not 0 < eta < 1:
            raise ConfigError(f"eta must be between 0 and 1, got {eta}")
        return json.loads(self._native.check(parameters, eta))

    def round_time(self, network: str | os.PathLike[str] | Mapping[str, Any], model_bytes: float) -> float:
        """Predicts the seconds per round of synchronous training, including one local step.

        The model is that of Marfoq et al., "Throughput-Optimal Topology Design for Cross-Silo Federated
        Learning" (NeurIPS 2020), and also covers shared NICs and uplinks.

        Args:
            network: A network file of the simulator, or a dict with its keys.
            model_bytes: The size of what a peer sends to each neighbour, after compression.
        """
        if not model_bytes >= 0:
            raise ConfigError(f"model_bytes must not be negative, got {model_bytes}")
        return self._native.round_time(load_network(network), model_bytes)

    def to_networkx(self, round: int = 0) -> networkx.Graph:
        """Returns the graph of one round, with the ranks as nodes and the edge attribute ``weight``.

        It is a ``DiGraph`` unless the weights are symmetric. Self weights that follow from the other weights
        are left out, unless they are negative. Listed peers have their ``name``, ``host``, ``port``, ``gpu``,
        ``env`` and ``share`` as attributes. The graph has the attribute ``weights`` if its weights need a
        declaration.
        """
        import networkx

        edges = {(u, v): weight for u, v, weight in self._native.edges(round)}
        directed = any(edges.get((v, u)) != weight for (u, v), weight in edges.items())
        row_sums = numpy.bincount([v for _, v in edges], list(edges.values()))
        graph_type = networkx.DiGraph if directed else networkx.Graph
        graph = graph_type(name=str(self))
        if self._config.get("weights") == "row-stochastic":
            graph.graph["weights"] = "row-stochastic"
        elif {weight for (u, v), weight in edges.items() if u != v} == {1}:
            graph.graph["weights"] = "explicit"
        listed = self.to_config()["peers"]
        if isinstance(listed, list):
            for rank, peer in enumerate(listed):
                graph.add_node(rank, **peer if isinstance(peer, dict) else {"name": peer})
        else:
            graph.add_nodes_from(range(self.peers))
        # Importers infer a missing self weight from the row sum, which is wrong for a push-sum matrix.
        graph.add_weighted_edges_from(
            (u, v, weight)
            for (u, v), weight in edges.items()
            if u != v or weight < 0 or abs(row_sums[v] - 1) > 1e-9
        )
        return graph

    def to_config(self) -> dict[str, Any]:
        """Returns the ``topology`` section of a config. It is JSON-serializable and refers to no file."""
        return copy.deepcopy(self._config)

    def save(self, path: str | os.PathLike[str]) -> None:
        """Writes a file, in the format that the extension selects.

        Args:
            path: ``.yaml`` for a topology file, ``.npy`` for ``matrices()``, ``.json`` for the node-link data
                of a static graph, or ``.svg`` for a drawing.
        """
        path = Path(path)
        match path.suffix.lower():
            case ".yaml" | ".yml":
                path.write_text(self._native.to_yaml(), encoding="utf-8")
            case ".npy" if self.period > 0:
                with path.open("wb") as file:
                    numpy.save(file, self.matrices())
            case ".json" if self.period == 1:
                import networkx

                graph = self.to_networkx()
                graph = networkx.relabel_nodes(graph, networkx.get_node_attributes(graph, "name"))
                path.write_text(json.dumps(networkx.node_link_data(graph, edges="edges")))
            case ".svg":
                path.write_text(self._native.draw(), encoding="utf-8")
            case _:
                raise ConfigError(
                    f"cannot save {self} as {path.name}; use .yaml, .svg, .npy if it repeats, or .json if it "
                    "is static"
                )

    def _repr_svg_(self) -> str | None:
        return self._native.draw() if self._is_sized else None

    def __str__(self) -> str:
        """Returns a short label: the name, the file's stem, the family with its options, or a hash."""
        config = self.to_config()
        label = config.pop("name", self._label)
        if label:
            return str(label)
        graphs = config.pop("schedule", None) or [config.pop("graph", config)]
        keys = {**graphs[0], **config}
        if any("family" in graph for graph in graphs) and len(graphs) > 1:
            return f"schedule({self._digest()})"
        if "family" not in keys:
            edges = sum(len(graph.get("edges", ())) for graph in graphs)
            return f"graph({edges} edges, {self._digest()})"
        family = keys.pop("family")
        options = [f"{k}={v}" for k, v in sorted(keys.items()) if k != "peers" and (k, v) != ("seed", 1)]
        if not options:
            return family
        return f"{family}({', '.join(options)})"

    def __repr__(self) -> str:
        if not self._is_sized:
            return f"<Topology {self}>"
        return f"<Topology {self}, {self.peers} peers>"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Topology) and self._config == other._config

    def __hash__(self) -> int:
        return hash(dump_section(self._config))

    def __getstate__(self) -> dict[str, Any]:
        return {"_section": dump_section(self._config), "_label": self._label, "_is_sized": self._is_sized}


class Links(NamedTuple):
    """Measurements of all links, as arrays of shape ``(peers, peers)`` indexed ``[sender, receiver]``.

    Attributes:
        latency: Half of the round-trip time, in seconds. The diagonal is 0.
        throughput: Bytes per second. It is infinite on the diagonal, and if a link is too fast to measure.
    """

    latency: NDArray[numpy.float64]
    throughput: NDArray[numpy.float64]


class Neighbours(NamedTuple):
    """The edges of peer ``i`` in one round of a graph with the mixing matrix ``W``.

    Attributes:
        send_to: For each rank ``j`` that mixes this peer's model into its own, the weight ``W[j, i]``.
        receive_from: For each rank ``j`` whose model this peer mixes into its own, the weight ``W[i, j]``.
        self_weight: ``W[i, i]``.
    """

    send_to: dict[int, float]
    receive_from: dict[int, float]
    self_weight: float


def measure_links(group: Group) -> Links:
    """Collective: measures all links of a run."""
    latency, throughput = numpy.array(group.measure_links()).T.reshape(2, group.size, group.size)
    return Links(latency, throughput)


def to_native(topology: Any, peers: int) -> NativeTopology:
    """Builds a graph for a run that has ``peers`` peers. The run rejects a ``Topology`` of another size."""
    if callable(topology):
        raise ConfigError("expected a graph, but got a function; only join() accepts a topology function")
    if isinstance(topology, Topology) and topology._is_sized:
        return topology._native
    return Topology(topology, peers)._native


def size_of(topology: Any) -> int | None:
    """Returns the number of peers that anything that is accepted as a topology states, if it does."""
    if topology is None or callable(topology):
        return None
    section = _to_section(topology)
    if "file" in section:
        return Topology(section).peers
    size = _count_peers(section.get("peers"))
    return size and int(size)


def to_config(topology: Any, weights: str | None = None) -> Any:
    """Converts anything that is accepted as a topology to the value of the config key.

    ``weights`` is the value of the key ``topology.weights``, which decides what a matrix means.
    """
    if isinstance(topology, Topology):
        return topology.to_config()
    if callable(topology):
        return {"family": "function"}
    if _lists_neighbours(topology):
        return Topology(topology).to_config()
    is_file = isinstance(topology, str | os.PathLike)
    if topology is None or _is_section(topology) or (is_file and Path(topology).suffix != ".npy"):
        return topology
    return _to_section(topology, weights)


def states_seed(topology: Any, directory: Path = Path()) -> bool:
    """Whether a valid value of the config key ``topology``, or the file that it names, has a ``seed``."""
    if isinstance(topology, Mapping):
        return "seed" in topology or states_seed(topology.get("file"), directory)
    if isinstance(topology, str | os.PathLike) and Path(topology).suffix.lower() in (".yaml", ".yml"):
        file = directory / topology
        return states_seed(read_yaml(str(file)), file.parent)
    return False


def topology_label(topology: Any) -> str:
    """Returns what represents anything that is accepted as a topology in results."""
    if isinstance(topology, str | os.PathLike | Topology):
        return str(topology)
    if callable(topology):
        return getattr(topology, "__name__", "function")
    return str(Topology(topology))


# Simulated peers share a process, and build the same graph at about the same time.
_parse = functools.lru_cache(maxsize=8)(NativeTopology)


def _count_peers(peers: Any) -> Any:
    """Returns the count that the key ``peers`` states. An entry of a list may have several ``slots``."""
    if not isinstance(peers, list):
        return peers
    return _parse(dump_section({"peers": peers, "family": "empty"})).peers


def _resolve(native: NativeTopology, given: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the keys of ``native`` without the default seed, in whose place a sweep may put its own."""
    return {key: value for key, value in section_of(native).items() if key != "seed" or states_seed(given)}


def _is_section(source: Any) -> bool:
    # The views of networkx and one of SciPy's formats are mappings too.
    return isinstance(source, Mapping) and not isinstance(source, Set) and not is_sparse(source)


def _lists_neighbours(source: Any) -> bool:
    return _is_section(source) and any(not isinstance(key, str) for key in source)


def _neighbours_to_section(source: dict[Any, Any]) -> dict[str, Any]:
    """Converts a dict from ranks to their neighbours, which may also have other keys of a topology file."""
    ranks = [key for key in source if not isinstance(key, str)]
    if {str(rank) for rank in ranks} != {str(rank) for rank in range(len(ranks))}:
        raise ConfigError(
            f"the keys of a dict of neighbours must be the ranks 0 to {len(ranks) - 1}, got {ranks!r:.80}; "
            "renumber them, or pass a networkx graph"
        )
    return {"peers": len(ranks)} | {str(key): value for key, value in source.items()}


def _to_section(source: Any, weights: str | None = None) -> dict[str, Any]:
    """Returns the keys of a topology file for a ``source`` of ``Topology``, without validating them."""
    if isinstance(source, Topology):
        return source.to_config()
    if _is_section(source):
        section: dict[str, Any] = to_plain(source)
        return _neighbours_to_section(section) if _lists_neighbours(section) else section
    if isinstance(source, str) and "." not in source:
        return {"family": source}
    if isinstance(source, str | os.PathLike):
        if Path(source).suffix != ".npy":
            return {"file": os.fspath(source)}
        source = numpy.load(source)
    return rounds_to_section(source, weights)


def _evaluate(
    function: Callable[[int], Any], peers: int | None, rounds: int | None, options: dict[str, Any]
) -> dict[str, Any]:
    """Returns the keys of a topology file with the weights that a run gets from a topology function."""
    if rounds is None or rounds < 1:
        raise ConfigError("a topology function never ends; pass a positive number of `rounds` to Topology()")
    schedule = []
    rule = "explicit"
    for round in range(rounds):
        try:
            graph = Topology(function(round), peers, **options)
            edges = graph._native.edges(round)
        except ConfigError as error:
            raise ConfigError(f"round {round} of the topology function: {error}") from None
        peers = graph.peers
        if graph._config.get("weights") == "row-stochastic":
            rule = "row-stochastic"
        schedule.append({"edges": sorted(map(list, edges)), "directed": True})
    return {"peers": peers, "schedule": schedule, "weights": rule}
