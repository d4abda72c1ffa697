"""The names of Gossamer's own columns in results, and how other names give way to them."""

from collections.abc import Container, Iterable

PROGRESS = ("step", "seconds", "bytes_sent")
COUNTERS = ("round", "epoch", "bytes_received")
# The script measures these, and Gossamer all others.
QUALITY = ("loss", "test_loss", "accuracy", "local_test_loss", "local_accuracy")
METRICS = (*QUALITY, "consensus_distance")
# What a table of curves says about a row or its run.
NOTES = ("final", "tuned", "error", "directory")
# The columns before `seed` identify the settings of a run.
COLUMNS = ("seed", *PROGRESS, *METRICS, *NOTES)

EXCLUDED = "excluded"
JOINED = "joined"  # marks the first record of a peer that has joined the run in progress
DECLARED = "bytes_declared"  # the part of `bytes_sent` whose size a rule has declared
EVALUATION_COSTS = ["evaluation_seconds", "evaluation_bytes"]
# The curves' names for what the peers have measured on their local models.
LOCAL = {"test_loss": "local_test_loss", "accuracy": "local_accuracy"}
# The numbers of every row in peer-*.jsonl.
RECORDED = (
    *("peer", "step", "round", "epoch", "seconds", "loss", "test_loss", "accuracy", "learning_rate"),
    *("samples_per_s", "bytes_sent", "bytes_received", "correction_norm", "consensus_distance"),
)

# Columns of `Results.peers`, and their keys in summary.json.
PEER_COLUMNS = {
    "steps": "steps",
    "step_share": "step_share",
    "rounds": "rounds",
    "seconds": "wall_s",
    "compute_s": "compute_s",
    "wait_s": "wait_s",
    "bytes_sent": "bytes_sent",
    "bytes_received": "bytes_received",
    "test_loss": "loss",
    "accuracy": "accuracy",
    "distance": "distance",
}
# Further columns, and their keys in a machine's account of the whole job.
JOB_COLUMNS = {
    f"job_{key}": key
    for key in (
        *("computing_s", "waiting_s", "start_s", "evaluation_s", "absence_s", "finish_s"),
        *("bytes_sent", "bytes_received", "micro_batches"),
    )
}

LOGGED, SETTING = "_logged", "_setting"  # the suffixes of a script's value and of a label


def unique_name(name: str, taken: Container[str], suffix: str) -> str:
    """Returns the name of a column, with ``suffix`` if another column has that name."""
    while name in taken:
        name += suffix
    return name


def unique_names(names: Iterable[str], taken: Iterable[str], suffix: str) -> dict[str, str]:
    """Maps each of ``names`` to a column that is not ``taken``, nor that of another name."""
    columns = {name: name for name in names}
    taken = set(taken)
    for name in taken.intersection(columns):
        columns[name] = unique_name(name, {*taken, *columns.values()}, suffix)
    return columns
