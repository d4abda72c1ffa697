"""Starts peers from topology files on one machine. tests/cluster has the tests with several hosts."""

import json
import os
import re
import socket
import subprocess
from pathlib import Path

import numpy
import pytest
from safetensors.numpy import load_file

LOCALHOST = Path(__file__).resolve().parents[2] / "examples/topologies/localhost.yaml"
REMOTE = "peers: [{name: a, host: 203.0.113.1}, {name: b, host: 203.0.113.2}]\nedges: [[a, b]]\n"


@pytest.fixture(autouse=True)
def scratch_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("config.yaml").write_text(
        "algorithm: d-psgd\n"
        "topology: {family: torus, peers: 6, shape: [2, 3]}\n"
        "trainer: {task: quadratic, steps: 20, optimizer: {momentum: 0}}\n"
    )
    Path("remote.yaml").write_text(REMOTE)


def gossamer(*args, status=0, timeout=100, **env):
    result = subprocess.run(
        ["gossamer", *map(str, args)], capture_output=True, text=True, env=os.environ | env, timeout=timeout
    )
    assert result.returncode == status, result.stdout + result.stderr
    return result


def test_flag_replaces_topology_of_config():
    gossamer("run", "--topology", LOCALHOST, "config.yaml", "--out", "run")
    assert len(json.loads(Path("run/summary.json").read_text())["peers"]) == 4
    assert "name: d" in Path("run/run.yaml").read_text()
    assert ">d</text>" in Path("run/topology.svg").read_text()


@pytest.mark.quick
def test_file_alone_starts_built_in_trainer():
    assert "train the quadratic task" in gossamer("run", LOCALHOST, "--out", "run").stderr
    assert Path("run/model-3.safetensors").exists()


@pytest.mark.quick
@pytest.mark.parametrize("flag", [[], ["--topology"]])
@pytest.mark.parametrize(
    ("name", "text"), [("a b.yaml", "{peers: 3, family: ring}"), ("g.edges", "1 2\n2 3\n")]
)
def test_command_gets_the_file(flag, name, text):
    Path(name).write_text(text)
    gossamer("run", *flag, name, "--", "sh", "-c", 'echo "$GOSSAMER_TOPOLOGY$GOSSAMER_RUN" > seen-$RANK')
    seen = [path.read_text() for path in Path().glob("seen-*")]
    assert len(seen) == 3 and all(re.fullmatch(rf'{{file: "?/.*/{name}"?}}\n', line) for line in seen), seen


@pytest.mark.parametrize("command", [[], ["--", "true"]])
def test_hosts_in_config_are_used(command):
    Path("indirect.yaml").write_text(
        "topology: {file: remote.yaml}\n" + ("" if command else "trainer: {task: quadratic}")
    )
    result = gossamer("run", "indirect.yaml", *command, status=7, GOSSAMER_SSH="false")
    assert "203.0.113.1" in result.stderr and "203.0.113.2" in result.stderr


@pytest.mark.parametrize(
    ("args", "env", "message"),
    [
        ("run remote.yaml --hosts n1,n2", {}, "--hosts conflicts"),
        ("run remote.yaml --hosts n1,n2 -- true", {}, "--hosts conflicts"),
        ("run remote.yaml --peers 3", {}, "3 peers were requested"),
        ("run remote.yaml --peers 3 -- true", {}, "3 peers were requested"),
        ("run config.yaml --set topology={peers:\t[a,b],family:\tring} --peers 3", {}, "has 2 nodes"),
        ("run remote.yaml --topology remote.yaml", {}, "both remote.yaml and remote.yaml"),
        ("run remote.yaml --set topology.file=other.yaml", {}, "conflicts with the topology file"),
        ("run remote.yaml --set topology.matcha=0.5", {}, "cannot be combined"),
        ("run remote.yaml --set topology.family=ring --peers 3", {}, "3 peers were requested"),
        (
            "run remote.yaml",
            {"PMI_RANK": "0", "PMI_SIZE": "2", "MASTER_ADDR": "n1", "MASTER_PORT": "1"},
            "2 copies",
        ),
        (
            "peer remote.yaml --rank b --rendezvous 127.0.0.1:1 --set timeouts.join=1s",
            {},
            "places peer b on 203.0.113.2",
        ),
    ],
)
def test_conflict_is_an_error(args, env, message):
    words = [word.replace("\t", " ") for word in args.split(" ")]
    assert message in gossamer(*words, status=2, **env).stderr


@pytest.mark.parametrize(
    "args",
    [
        "remote.yaml --set topology.family=star",
        "remote.yaml --set topology=star",
        "remote.yaml --set topology.family=star -- true",
        "indirect.yaml --set topology.family=star",
        "indirect.yaml --set topology.edges=[[b,a]]",
        "derived.yaml",
    ],
)
def test_another_graph_keeps_the_hosts(args):
    Path("indirect.yaml").write_text("topology: {file: remote.yaml}\ntrainer: {task: quadratic}")
    Path("derived.yaml").write_text("base: indirect.yaml\ntopology: {family: star}")
    error = gossamer("run", *args.split(), status=7, GOSSAMER_SSH="false").stderr
    assert "203.0.113.1" in error and "203.0.113.2" in error


def test_another_graph_replaces_that_of_the_file():
    Path("named.yaml").write_text("peers: [a, b, c]\nedges: [[a, b, 0.1], [b, c, 0.1]]\nweights: explicit")
    gossamer("simulate", "named.yaml", "--set", "topology.family=star", "--out", "run")
    config = Path("run/run.yaml").read_text()
    assert "name: c" in config and "family: star" in config and "explicit" not in config


PLACED = """peers:
  - {name: a, slots: 2, gpu: [3, GPU-8f6], env: {SITE: "east, 1: x", LEVEL: 010}}
  - {name: b, gpu: 1}
family: ring
"""
ALLOW = ["--allow-env", "SITE", "--allow-env", "LEVEL"]


def test_peers_get_their_gpus_and_variables():
    Path("placed.yaml").write_text(PLACED)
    script = 'echo "$LOCAL_RANK $CUDA_VISIBLE_DEVICES $SITE $LEVEL" > seen-$RANK'
    result = gossamer(
        "run", *ALLOW, "placed.yaml", "--", "sh", "-c", script, SITE="west", CUDA_VISIBLE_DEVICES="7"
    )
    assert "3 peers on this host" in result.stderr
    assert [Path(f"seen-{rank}").read_text().strip() for rank in range(3)] == [
        "0 3,GPU-8f6,1 east, 1: x 010",
        "1 3,GPU-8f6,1 east, 1: x 010",
        "2 3,GPU-8f6,1 west",
    ]
    # The built-in trainer's peers read the resolved config, and check their environment against it.
    gossamer("run", *ALLOW, "placed.yaml", "--out", "run")
    assert "name: a-1" in Path("run/run.yaml").read_text()


def test_values_of_allowed_variables_are_not_recorded():
    secret = "s3cret-value"
    peer = {"env": {"TOKEN": secret, "NCCL_DEBUG": "VERSION"}}
    Path("private.yaml").write_text(json.dumps({"peers": [peer, "b"], "family": "ring"}))
    allow, saves = ["--allow-env", "TOKEN", "--verbose"], ["--set", "checkpoint.every=5 steps"]

    def run(steps, *args, **options):
        result = gossamer("run", "--set", f"trainer.steps={steps}", *args, **options)
        assert secret not in result.stdout + result.stderr
        for path in filter(Path.is_file, Path("run").rglob("*")):
            assert secret.encode() not in path.read_bytes(), path
        return result.stderr

    run(10, "private.yaml", "--out", "run", status=2)
    run(10, "private.yaml", "--out", "run", *allow, *saves)
    assert "NCCL_DEBUG: VERSION" in Path("run/run.yaml").read_text()

    assert "add --allow-env TOKEN" in run(20, "run", "--resume", status=2)
    assert "start without TOKEN" in run(20, "run", "--resume", *allow)
    assert "without TOKEN" not in run(30, "run", "--resume", *allow, TOKEN=secret)
    log = run(40, "run", "--resume", "--topology", "private.yaml", *allow)
    assert "without TOKEN" not in log and "step 30" in log


def test_peers_inherit_a_variable_that_was_not_recorded():
    Path("saved.yaml").write_text("{peers: [{env: {TOKEN: <not recorded>}}], family: complete}")
    command = "run", "--allow-env", "TOKEN", "saved.yaml", "--", "sh", "-c", 'echo "[${TOKEN-unset}]"'
    assert "[unset]" in gossamer(*command).stdout
    assert "[exported]" in gossamer(*command, TOKEN="exported").stdout


@pytest.mark.parametrize(
    ("peers", "args", "message"),
    [
        ("[198.51.100.1:7001, 198.51.100.2:7001]", "run", "{host: HOST, port: PORT}"),
        ("[n1.example.org, n2.example.org]", "run", "{host: HOST, port: PORT}"),
        ("[me@n1, me@n2]", "run", "{host: HOST, port: PORT}"),
        ("[{host: 'n$(id)'}]", "run", "expected one host name"),
        ("[{host: 'me`id`@n1'}]", "run", "expected one host name"),
        ("[{host: 'me@-oProxyCommand'}]", "run", "expected one host name"),
        ("[{gpu: 'GPU-$(id)'}]", "run", "index or UUID"),
        ("[{env: {'BASH_FUNC_ls%%': x}}]", "run", "not the name of a variable"),
        ("[{gpu: '0,1'}]", "run", "index or UUID"),
        ("[{slots: 2, gpu: 0}]", "run", "list a GPU for each"),
        ("[{slots: 2, port: 65535}]", "run", "consecutive ports"),
        ("[{gpu: [0, 1]}]", "run", "has 2 GPUs in the topology, but needs 1"),
        ("[{gpu: 0}, {name: b}]", "run", "has 0 GPUs"),
        ("[{gpu: 0}, {gpu: 0}]", "run", "twice; to share it"),
        ("[{gpu: 0, env: {CUDA_VISIBLE_DEVICES: 1}}]", "run", "conflicts with `gpu`"),
        (
            "[{env: {SITE: east}}]",
            "peer --rank 0 --rendezvous 127.0.0.1:1 --set timeouts.join=1s",
            "sets SITE",
        ),
        ("[{gpu: 5}]", "peer --rank 0 --rendezvous 127.0.0.1:1 --set timeouts.join=1s", "assigns GPU 5"),
    ],
)
def test_invalid_placement_is_an_error(peers, args, message):
    Path("placed.yaml").write_text(f"peers: {peers}\nfamily: complete\n")
    assert message in gossamer(*args.split(), "placed.yaml", status=2).stderr


@pytest.mark.parametrize(
    ("name", "text"),
    [("g.edges", "at1.at be1.be\n"), ("g.yaml", "{peers: [at1.at, be1.be], family: complete}")],
)
def test_labels_count_as_hosts_only_when_peers_are_placed(name, text):
    Path(name).write_text(text)
    gossamer("topology", "check", name)
    gossamer("simulate", name, "--set", "trainer.task=quadratic", "--set", "trainer.steps=2")
    assert "--hosts localhost" in gossamer("run", name, "--", "touch", "started", status=2).stderr
    assert not Path("started").exists()
    gossamer("run", name, "--hosts", "localhost", "--", "touch", "started")
    assert Path("started").exists()


def test_invitation_in_utf16_is_not_quoted():
    Path("invitation").write_text("secret@127.0.0.1:1", encoding="utf-16")
    message = gossamer("run", "--join", "invitation", "--", "true", status=2).stderr
    assert "UTF-16" in message and "secret" not in message


@pytest.mark.parametrize(
    "command",
    [
        "run --topology graph.json -- touch started",
        "run --topology graph.json --invite 127.0.0.1:1 -- touch started",
        "run --set topology.file=graph.json -- touch started",
        "run --allow-env OTHER indirect.yaml --out started",
        "doctor --fabric --topology graph.json",
    ],
)
@pytest.mark.parametrize(
    ("name", "value"),
    [("PYTHONPATH", "download"), ("NCCL_DEBUG_FILE", "notes"), ("OMP_NUM_THREADS", "a[$(id)]")],
)
def test_only_harmless_variables_need_no_flag(command, name, value):
    nodes = [{"id": "a", "env": {"NCCL_DEBUG": "WARN"}}, {"id": "b", "env": {name: value}}]
    graph = {"directed": False, "nodes": nodes, "edges": [{"source": "a", "target": "b"}]}
    Path("graph.json").write_text(json.dumps(graph))
    Path("indirect.yaml").write_text("topology: {file: graph.json}\ntrainer: {task: quadratic}")
    assert f"--allow-env {name}" in gossamer(*command.split(), status=2).stderr
    assert not Path("started").exists()


def test_check_shows_hosts_and_variables():
    page = (LOCALHOST.parents[2] / "docs/concepts/security.md").read_text()
    documented = re.findall(r"`([A-Z_]+)`", re.search(r"\| Threads \|.*?\n\n", page, re.S)[0])
    peer = {"host": "n1", "env": dict.fromkeys([*documented, "LD_PRELOAD"], "1")}
    Path("placed.yaml").write_text(json.dumps({"peers": [peer, "b"], "family": "ring"}))
    text = gossamer("topology", "check", "placed.yaml").stdout
    assert "runs on n1" in text and "sets OMP_NUM_THREADS=1\n" in text
    assert re.findall(r"needs --allow-env (\w+)", text) == ["LD_PRELOAD"]
    variables = json.loads(gossamer("topology", "check", "placed.yaml", "--json").stdout)["variables"]
    assert {variable["name"] for variable in variables if variable["harmless"]} == set(documented)


@pytest.mark.parametrize(
    "path", ["../remote.yaml", "graphs/../../remote.yaml", LOCALHOST], ids=["parent", "detour", "absolute"]
)
def test_topology_file_reads_nothing_outside_its_directory(path):
    Path("download/graphs").mkdir(parents=True)
    Path("download/graph.yaml").write_text(f"file: {path}\nweights: lazy")
    assert "its own directory" in gossamer("topology", "check", "download/graph.yaml", status=2).stderr


@pytest.mark.parametrize("directory", [".", "download"])
@pytest.mark.parametrize(
    ("link", "target", "file", "stays_inside"),
    [
        ("ring.yaml", "../download-2/ring.yaml", "ring.yaml", False),
        ("others", "../download-2", "others/ring.yaml", False),
        ("graphs/nested.yaml", "../../download-2/ring.yaml", "graphs/nested.yaml", False),
        ("ring.yaml", "graphs/ring.yaml", "ring.yaml", True),
    ],
    ids=["file", "directory", "below", "inside"],
)
def test_symbolic_links_stay_in_the_directory(monkeypatch, directory, link, target, file, stays_inside):
    for graphs in Path("download/graphs"), Path("download-2"):
        graphs.mkdir(parents=True)
        (graphs / "ring.yaml").write_text("{peers: 3, family: ring}")
    Path("download", link).symlink_to(target)
    Path("download/graph.yaml").write_text(f"file: {file}")
    path = Path("download/graph.yaml").relative_to(directory)
    monkeypatch.chdir(directory)
    result = gossamer("topology", "check", str(path), status=0 if stays_inside else 2)
    assert ("its own directory" in result.stderr) != stays_inside


@pytest.mark.parametrize("command", ["run --join invitation --topology names.yaml -- true", "peer run.yaml"])
def test_hint_quotes_the_name_of_a_peer(command):
    names = [f"{letter}'$(touch injected); x" for letter in "ab"]
    peers = [{"name": name, "host": "127.0.0.1"} for name in names]
    Path("names.yaml").write_text(json.dumps({"peers": peers, "family": "ring"}))
    Path("run.yaml").write_text("{topology: {file: names.yaml}, trainer: {task: quadratic, steps: 1}}")
    Path("invitation").write_text("0" * 64 + "@127.0.0.1:9")
    hint = re.search(r"GOSSAMER_RANK=[^,\n]*", gossamer(*command.split(), status=2).stderr)[0]
    assert subprocess.check_output(f"{hint} printenv GOSSAMER_RANK", shell=True, text=True).strip() in names


@pytest.mark.quick
def test_design_rejects_settings_of_the_graph():
    Path("network.yaml").write_text("peers: 4")
    command = "topology design --network network.yaml --set topology.family=star".split()
    assert "topology.family=star does not apply" in gossamer(*command, status=2).stderr


def test_design_keeps_the_peers_of_the_network():
    Path("network.yaml").write_text(PLACED.replace("family: ring", "latency: 1 ms"))
    gossamer("topology", "design", "--network", "network.yaml", "-o", "designed.yaml")
    gossamer("run", *ALLOW, "designed.yaml", "--", "sh", "-c", 'test "$CUDA_VISIBLE_DEVICES" = 3,GPU-8f6,1')
    Path("network.yaml").write_text("latency: 1 ms")
    assert "--peers" in gossamer("topology", "design", "--network", "network.yaml", status=2).stderr


@pytest.fixture
def ports():
    """Two ports on which a server can listen, and which the kernel gives to no other process."""
    with socket.socket() as first, socket.socket() as second:
        for holder in first, second:
            holder.bind(("", 0))
            holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        yield first.getsockname()[1], second.getsockname()[1]


def test_peers_listen_on_their_ports(ports):
    a, b = ports
    Path("ports.yaml").write_text(
        f"{{peers: [{{name: a, port: {a}}}, {{name: b, port: {b}}}], family: ring}}"
    )
    with socket.create_server(("127.0.0.1", b)):
        assert str(b) in gossamer("run", "config.yaml", "--topology", "ports.yaml", status=8).stderr
    log = gossamer("run", "config.yaml", "--topology", "ports.yaml", "--verbose").stderr
    listening = re.findall(r"\[peer (\w)\].*listening on 127.0.0.1:(\d+)", log)
    assert sorted(listening) == [("a", str(a)), ("b", str(b))], log
    assert (
        "control.port conflicts"
        in gossamer("run", "ports.yaml", "--set", f"control.port={a}", status=2).stderr
    )


# Graphs that the algorithm rejects as written, and the number of alternatives that the error must offer.
HAND_WRITTEN = {
    "weighted": ("d-psgd", 2, "directed: true\nedges: [[0, 1, 0.5], [1, 2, 0.3], [2, 0, 0.4]]"),
    "weighted-push-sum": ("sgp", 2, "directed: true\nedges: [[0, 1, 0.5], [1, 2, 0.3], [2, 0, 0.4]]"),
    "weighted-choco": ("choco-sgd", 2, "directed: true\nedges: [[0, 1, 0.5], [1, 2, 0.3], [2, 0, 0.4]]"),
    "uneven": ("d-psgd", 2, "directed: true\nedges: [[0, 1], [1, 2], [2, 0], [0, 2]]"),
    "asymmetric": ("d2", 2, "family: ring\ndirected: true"),
    "uniform": ("d-psgd", 2, "family: star\nweights: uniform"),
    "time-varying": (
        "d-psgd",
        2,
        "schedule:\n- {directed: true, edges: [[0, 1, 0.5]]}\n- {directed: true, edges: [[1, 2], [2, 0]]}\n"
        "- {family: random-matching}\n- {edges: [[0, 2, 0.25]], rounds: 2}",
    ),
    "late-round": (
        "d-psgd",
        2,
        "schedule: [{family: ring, rounds: 70}, {directed: true, edges: [[0, 1, 0.5]]}]",
    ),
    "disconnected": ("d-psgd", 1, "edges: [[0, 1]]"),
    "one-way": ("d-psgd", 1, "directed: true\nedges: [[0, 1, 0.5], [1, 2, 0.5]]"),
    "one-way-push-sum": ("sgp", 1, "directed: true\nedges: [[0, 1], [1, 2]]"),
    "epidemic-local": ("d-psgd", 1, "family: epidemic-local\nfanout: 1"),
}


@pytest.mark.parametrize(("algorithm", "alternatives", "graph"), HAND_WRITTEN.values(), ids=HAND_WRITTEN)
def test_every_remedy_works(algorithm, alternatives, graph):
    Path("graph.yaml").write_text(f"peers: 3\n{graph}\n")
    command = ["simulate", "config.yaml", "--topology", "graph.yaml", "--set", f"algorithm={algorithm}"]
    error = gossamer(*command, status=2).stderr
    remedies = [re.findall(r"`([\w.]+): ([\w-]+)`", part) for part in re.split(r"\bset (?=`)", error)[1:]]
    assert len(remedies) == alternatives, error
    for settings in remedies:
        gossamer(*command, *(f"--set={key}={value}" for key, value in settings))


def leaves(tree, path=()):
    """Flattens JSON data to a mapping from paths to values."""
    if not isinstance(tree, dict | list):
        return {path: tree}
    items = tree.items() if isinstance(tree, dict) else enumerate(tree)
    return {key: value for name, item in items for key, value in leaves(item, (*path, name)).items()}


@pytest.mark.quick
@pytest.mark.parametrize("algorithm", ["d-psgd", "parameter-server"])
def test_simulate_prints_the_report(algorithm):
    command = [
        "simulate",
        "config.yaml",
        "--set=topology={family: star, peers: 4}",
        f"--set=algorithm={algorithm}",
    ]
    [printed] = json.loads(gossamer(*command, "--json").stdout)
    table = gossamer(*command, "--out", "config").stdout
    assert gossamer("report", "config").stdout.startswith(table)
    [reported] = json.loads(gossamer("report", "config", "--json").stdout)
    del reported["summary"]["job"]  # only the run with --out collects the accounts
    for peer in printed["summary"]["peers"] + reported["summary"]["peers"]:
        peer["phases"].pop("finishing", None)  # only a run on the engine with --out has that phase
    assert leaves(printed) == {
        key: pytest.approx(value, rel=1e-4) if isinstance(value, float) else value
        for key, value in leaves(reported).items()
    }


def test_edge_weights_have_an_effect_or_a_warning():
    for algorithm in json.loads(gossamer("algorithms", "--json").stdout):
        results = []
        for weight in 0.1, 0.3:
            Path("star.yaml").write_text(f"peers: 4\nedges: [[0, 1, {weight}], [0, 2, 0.25], [0, 3, 0.25]]")
            flags = [
                "--topology=star.yaml",
                f"--set=algorithm={algorithm['name']}",
                "--json",
                "--set=trainer.steps=4",
            ]
            flags += ["--set=synchronization.local_steps=2"] * (algorithm["name"] == "diloco")
            results.append(gossamer("simulate", "config.yaml", *flags))
        first, second = (json.loads(result.stdout)[0]["summary"]["peers"] for result in results)
        assert (first == second) == ("of the topology" in results[0].stderr), algorithm["name"]


@pytest.mark.parametrize(
    ("flags", "warning"),
    [
        ("--consensus", ""),
        ("--consensus --set algorithm=choco-sgd", "ignores the config's algorithm (choco-sgd)"),
        ("--consensus --set compression=fp16", "codec (fp16)"),
        ("--consensus --set mixing.hops=2", "and hops"),
        ("--set algorithm=auto --set exact_steps=20", "the topology had no effect"),
        ("--set algorithm=auto --set exact_steps=19", ""),
    ],
)
def test_simulate_reports_unused_settings(flags, warning):
    lines = gossamer("simulate", "config.yaml", *flags.split()).stderr.splitlines()
    stderr = "\n".join(line for line in lines if not line.startswith("gossamer: simulating "))
    assert warning in stderr and bool(stderr) == bool(warning)


@pytest.mark.parametrize("text", ['name: "a\\e[2J"\npeers: 2', 'peers: [{name: "a\\e[2J"}, {name: b}]'])
def test_names_cannot_drive_the_terminal(text):
    Path("graph.yaml").write_text(f"{text}\nfamily: ring\n")
    result = gossamer("topology", "check", "graph.yaml", status=2)
    assert "control characters" in result.stderr and "\x1b" not in result.stdout + result.stderr


def test_disconnected_components_train_separately():
    Path("halves.yaml").write_text("peers: 5\nedges: [[0, 1], [2, 3]]\nallow_disconnected: true\n")
    gossamer("run", "config.yaml", "--topology", "halves.yaml", "--out", "run")
    models = [
        numpy.concatenate([tensor.ravel() for tensor in load_file(f"run/model-{rank}.safetensors").values()])
        for rank in range(5)
    ]
    numpy.testing.assert_allclose(models[0], models[1], atol=1e-5)
    numpy.testing.assert_allclose(models[2], models[3], atol=1e-5)
    assert min(numpy.abs(models[a] - models[b]).max() for a, b in [(0, 2), (0, 4), (2, 4)]) > 1e-3


@pytest.mark.long
def test_designs_for_1024_nodes():
    Path("topology.conf").write_text("".join(f"BlockName=b{i} Nodes=r{i}n[1-32]\n" for i in range(32)))
    Path("network.yaml").write_text(
        "nic_bandwidth: 400 Gbit/s\nslurm: {file: topology.conf, uplink: 1600 Gbit/s}\n"
        "emulated_model: {parameters: 1 G, compute: 300 ms}\n"
    )
    arguments = "topology design --network network.yaml --peers 1024 --set algorithm=d-psgd --json".split()
    found = json.loads(gossamer(*arguments, timeout=800).stdout)  # needs about a CPU-minute
    # A directed ring sends 4 GB per node and round, and crosses each uplink once.
    [ring] = [candidate for candidate in found if candidate["name"] == "ring, directed"]
    assert ring["seconds_per_step"] == pytest.approx(0.3 + 4e9 / 50e9, rel=1e-3)
    assert "inside" in found[0]["name"], "the uplinks are oversubscribed 8:1"
