"""A fine-tuning job with several ranks per host: one host is destroyed, and the job is started again."""

import collections
import math
import pydoc_data.topics
import sys
from pathlib import Path

import pytest
from hosts import Cluster, wait_until

pytestmark = pytest.mark.long

SCRIPT = Path(__file__).with_name("fine_tuning_script.py")
RANKS, ACCUMULATION, MASK = 2, 2, 0
NO_DROPOUT = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
EXIT_PEER_LOST = 5
# Bytes per parameter and step: over half of the algorithm's payloads, and at most a fifth more than those for
# scales, headers and control messages. AD-PSGD sends a request and a reply of 8 bits, and CHOCO-SGD 4 bits.
# The default sends one bit in each of two hops, for which 0.32 bytes are promised.
TRAFFIC = {"auto": (1 / 8, 0.32), "ad-psgd": (1, 1.2 * 2), "choco-sgd": (1 / 4, 1.2 / 2)}


@pytest.fixture
def torch(tmp_path, monkeypatch):
    """Imports PyTorch only if a test runs."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTORCH_NVML_BASED_CUDA_CHECK", "1")  # lets the script fork after its imports
    module = pytest.importorskip("torch")
    module.manual_seed(0)
    return module


def settings_of(algorithm, checkpoint_step):
    # The plan for a fast link, which a busy machine may not measure.
    settings = {"exact_steps": 25, "synchronization": {"fragments": 1}}
    if algorithm != "auto":
        settings |= {"algorithm": algorithm, "preset": "tuned"}
    if algorithm == "ad-psgd":  # the destroyed host can only continue where it has saved
        settings["checkpoint"] = {"every": f"{checkpoint_step} steps"}
    return settings


def write_task(torch, tokens, hosts, task):
    """Gives each rank batches of varying width. Later ranks run out of them sooner, some within a step."""

    def batch(size, width):
        rows = tokens[torch.randint(len(tokens) - width, (size, 1)) + torch.arange(width)]
        hidden = torch.rand(size, width).argsort(1) < width // 3
        return rows.masked_fill(hidden, MASK), rows.masked_fill(~hidden, -100)

    counts = [ACCUMULATION * task["steps"] - 3 * rank for rank in range(hosts * RANKS)]
    shards = [[batch(2, 8 + (rank + i) % 8) for i in range(count)] for rank, count in enumerate(counts)]
    data = {"shards": shards, "validation": batch(task["held out"], 12), "accumulation": ACCUMULATION}
    torch.save(task | data, "task.pt")


def start(cluster, method, ranks=RANKS):
    count = str(len(cluster.hosts))
    return [
        host.start(sys.executable, SCRIPT, method, str(index), count, str(ranks))
        for index, host in enumerate(cluster.hosts)
    ]


def run_jobs(torch, hosts):
    """Returns the results of each rank with DDP, and in the first and the second attempt with Gossamer."""

    def results(method):
        return [torch.load(f"{method}-{rank}.pt") for rank in range(hosts * RANKS)]

    with Cluster(1, Path.cwd()) as cluster:
        assert start(cluster, "ddp", hosts * RANKS)[0].wait() == 0
    with Cluster(hosts, Path.cwd()) as cluster:
        processes = start(cluster, "gossamer")

        def is_at_fatal_step():
            assert all(process.poll() is None for process in processes), "the job has ended"
            return len(list(Path().glob("waiting-*"))) == RANKS

        wait_until(is_at_fatal_step, "the step at which the host fails", seconds=800)
        cluster.hosts[-1].init_process.kill()
        assert [process.wait() for process in processes][:-1] == [EXIT_PEER_LOST] * (hosts - 1)
    first = results("gossamer")
    Path("killed").touch()
    with Cluster(hosts, Path.cwd()) as cluster:
        assert [process.wait() for process in start(cluster, "gossamer")] == [0] * hosts
    return results("ddp"), first, results("gossamer")


def resolution_of_8_bits(weights):
    """Such models may stay half a level from their mean. A level is about 1/100 of a tile's maximum."""
    return math.hypot(*(tile.abs().max().item() / 200 * len(tile) ** 0.5 for tile in weights.split(256)))


def check_training(torch, task, ddp, first, second):
    """Checks what holds for any model."""
    resumed = [rank["steps"][0] for rank in second]
    is_ad_psgd = task["settings"].get("algorithm") == "ad-psgd"
    if is_ad_psgd:
        # No host repeats the exact start, and the destroyed one skips no batch.
        assert min(resumed) > task["exact steps"] and resumed[-1] <= task["fatal step"]
    else:
        # The survivors have saved where they stood. Delayed gossip lets hosts be up to two steps apart.
        assert len(set(resumed)) == 1 and abs(resumed[0] - task["fatal step"]) <= 2
    for rank, result in enumerate(second):
        assert result["steps"] == list(range(resumed[rank], task["steps"] - 3 * rank // ACCUMULATION))
        assert torch.equal(result["final"], second[0]["final"])
    assert second[0]["lr"] == pytest.approx(ddp[0]["lr"])

    for attempt in first, second:
        step = max(step for step in task["measured steps"] if step in attempt[0])
        weights = torch.stack([rank[step]["weights"] for rank in attempt]).unflatten(0, (-1, RANKS))
        assert torch.equal(weights[:, 0], weights[:, 1]), "the ranks of a host have different weights"
        mean = weights.mean((0, 1))
        spread, way = (weights[:, 0] - mean).norm(dim=1).max(), (mean - first[0]["start"]).norm()
        print(f"step {step}: the hosts are {spread:.3f} from their mean, which has moved by {way:.3f}")
        assert 0 < spread < way / 3 + (resolution_of_8_bits(mean) if is_ad_psgd else 0)

    start_loss, target, loss = ddp[0]["start loss"], ddp[0]["final loss"], second[0]["final loss"]
    print(f"loss after the exact start {start_loss:.3f}, with DDP {target:.3f}, with Gossamer {loss:.3f}")
    assert start_loss - loss > 0.8 * (start_loss - target) > 0


@pytest.mark.parametrize("algorithm", TRAFFIC)
def test_pretrained_model(torch, algorithm):
    """MiniLM's first layer, narrowed, and the most common tokens' embeddings, which the output shares."""
    transformers = pytest.importorskip("transformers")
    name, hosts = "sentence-transformers/all-MiniLM-L6-v2", 3
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    text = [token for row in tokenizer(list(pydoc_data.topics.topics.values())).input_ids for token in row]
    vocabulary = [
        tokenizer.mask_token_id,
        *(token for token, _ in collections.Counter(text).most_common(511)),
    ]
    numbers = {token: number for number, token in enumerate(vocabulary)}
    model = transformers.BertForMaskedLM.from_pretrained(name, num_hidden_layers=1, **NO_DROPOUT)
    table = model.get_input_embeddings().weight.data[vocabulary]
    model.resize_token_embeddings(len(vocabulary)).weight.data.copy_(table)
    layer, width = model.bert.encoder.layer[0], 256  # bf16 is slow on most CPUs
    for parameter in layer.intermediate.dense.parameters():
        parameter.data = parameter.data[:width].clone()
    layer.output.dense.weight.data = layer.output.dense.weight.data[:, :width].contiguous()
    model.config.intermediate_size = width
    model.save_pretrained("model")
    task = {
        "settings": settings_of(algorithm, checkpoint_step=29),
        "lr": 3e-4,
        "held out": 256,
        "exact steps": 25,
        "measured steps": [26, 37, 43, 56],
        "fatal step": 40,
        "steps": 64,
    }
    write_task(torch, torch.tensor([numbers[token] for token in text if token in numbers]), hosts, task)

    ddp, first, second = run_jobs(torch, hosts)
    check_training(torch, task, ddp, first, second)
    for attempt, (begin, end) in (first, task["measured steps"][:2]), (second, task["measured steps"][2:]):
        sent = max(rank[end]["sent"] - rank[begin]["sent"] for rank in attempt)
        traffic = sent / (end - begin + 1) / model.num_parameters()  # a round was in flight at `begin`
        print(f"steps {begin} to {end}: {traffic:.3f} bytes per parameter and step")
        least, most = TRAFFIC[algorithm]
        assert least < traffic <= most


@pytest.mark.gpu
@pytest.mark.parametrize("algorithm", TRAFFIC)
def test_bf16_model_on_gpus(torch, algorithm):
    transformers = pytest.importorskip("transformers")
    sizes = {"vocab_size": 32, "hidden_size": 16, "intermediate_size": 32, "max_position_embeddings": 16}
    config = transformers.BertConfig(num_hidden_layers=1, num_attention_heads=2, **sizes, **NO_DROPOUT)
    transformers.BertForMaskedLM(config).bfloat16().save_pretrained("model")
    task = {
        "settings": settings_of(algorithm, checkpoint_step=5) | {"exact_steps": 3},
        "lr": 1e-2,
        "held out": 64,
        "exact steps": 3,
        "measured steps": [10, 17],
        "fatal step": 12,
        "steps": 50,  # twice the steps that are damped more after so short an exact start
    }
    write_task(torch, 1 + torch.multinomial(0.6 ** torch.arange(31), 1000, replacement=True), 2, task)
    check_training(torch, task, *run_jobs(torch, 2))
