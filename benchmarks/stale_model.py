"""Measures what a peer that returns with a stale model costs the loss of the others, in the simulator.

One of four peers sleeps four times. If it has missed at most 32 steps, it continues with the model that it
had, and otherwise it downloads a current one. The two runs have absences on either side of that limit, and
the same settings and batches.
"""

import argparse
import statistics
import warnings

import torch
import workloads

import gossamer

PEERS, SLEEPER = 4, 3
LEARNING_RATE = 0.01
SETTINGS = {
    "exact_steps": 0,
    "synchronization": {"fragments": 16},
    "membership": {"mode": "elastic"},
    "checkpoint": {"every": "never"},
}
NETWORK = {"latency": "10 ms", "compute": "1 s", "nic_bandwidth": "100 Gbit/s"}
ABSENCES = {"Keeps its stale model": "36 s", "Downloads a current model": "41 s"}
SLEEP_TIMES = 0.1, 0.3, 0.5, 0.7  # as shares of the job


def train(corpus: workloads.Corpus, steps: int, seed: int) -> tuple[int, float]:
    """Returns the number of steps that this peer has taken, and the final validation loss."""
    torch.manual_seed(seed)
    model = workloads.SmallTransformer(corpus.vocab_size)
    optimizer = workloads.make_optimizer(model, LEARNING_RATE)
    taken = 0
    with gossamer.join(model, optimizer, **SETTINGS) as gossip:
        generator = torch.Generator().manual_seed(PEERS * seed + gossip.rank)
        indices = torch.randint(len(corpus.training), (steps, workloads.BATCH_SIZE), generator=generator)
        for step in gossip.steps(steps):
            optimizer.param_groups[0]["lr"] = LEARNING_RATE * workloads.lr_factor(step, steps)
            optimizer.zero_grad()
            loss = model(corpus.training[indices[step]])
            loss.backward()
            optimizer.step()
            taken += 1
    return taken, corpus.validation_loss(model)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=400)
    parser.add_argument("--seeds", type=int, default=3)
    args = parser.parse_args()
    warnings.filterwarnings("ignore", "the simulated times are approximate")
    torch.set_num_threads(1)
    corpus = workloads.Corpus()

    print("| The returning peer | Missed steps per absence | Final validation loss (range of seeds) |")
    print("|---|---|---|")
    for label, absence in ABSENCES.items():
        pauses = [
            {"peer": SLEEPER, "at": f"{round(share * args.steps)} s", "length": absence}
            for share in SLEEP_TIMES
        ]
        missed, final = [], []
        for seed in range(args.seeds):
            peers = gossamer.simulate(
                lambda seed=seed: train(corpus, args.steps, seed),
                PEERS,
                network=NETWORK,
                faults={"pauses": pauses},
            ).values
            taken, loss = peers[SLEEPER]
            missed.append((args.steps - taken) / len(pauses))
            final.append(loss)
        spread = f"{statistics.mean(final):.3f} ({min(final):.3f} to {max(final):.3f})"
        print(f"| {label} | {statistics.mean(missed):.0f} | {spread} |")


if __name__ == "__main__":
    main()
