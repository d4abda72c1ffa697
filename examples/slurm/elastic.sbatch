#!/bin/bash
# Trains a sharded model on eight nodes. If a process fails, only its node restarts, and the others keep
# training. Submit it from the repository root:
#   sbatch examples/slurm/elastic.sbatch [ARGUMENTS OF fsdp.py...]
#SBATCH --job-name=gossamer-elastic
#SBATCH --nodes=8 --ntasks-per-node=1
#SBATCH --gpus-per-node=8
#SBATCH --exclusive --time=08:00:00
# Even an exclusive job gets only the default amount of memory, unless it asks for all.
#SBATCH --mem=0
# The allocation outlives a host that goes down. This script needs the first one, on which it runs.
#SBATCH --no-kill
# RDMA pins memory, so do not inherit the login node's locked-memory limit.
#SBATCH --propagate=NONE

mapfile -t hosts < <(scontrol show hostnames "$SLURM_JOB_NODELIST")
port=$((20000 + SLURM_JOB_ID % 10000))
# A node that returns tries all addresses, so it finds the run even if the first node has failed.
addresses=$(printf "%s:$port," "${hosts[@]}")
export GOSSAMER_RENDEZVOUS=${addresses%,} GOSSAMER_PEERS=${#hosts[@]} GOSSAMER_OUT=out/elastic-$SLURM_JOB_ID

# Each node is a job step with its own launcher, so its failure ends no other node.
run_node() {
  local node=$1
  shift
  for attempt in $(seq "${MAX_ATTEMPTS:-20}"); do
    GOSSAMER_RANK=$node srun --nodes=1 --ntasks=1 --nodelist="${hosts[node]}" \
      gossamer run --nproc-per-node="${PROCESSES_PER_NODE:-$SLURM_GPUS_ON_NODE}" -- \
      python examples/slurm/fsdp.py --elastic --checkpoints "checkpoints-$SLURM_JOB_ID" "$@"
    case $? in 0 | 130) return ;; esac  # finished, or asked to stop
    [ -e "$GOSSAMER_OUT/model.safetensors" ] && return  # the others have finished
    echo "node $node on ${hosts[node]} has failed in attempt $attempt"
  done
}

for node in "${!hosts[@]}"; do run_node "$node" "$@" & done
wait
[ -e "$GOSSAMER_OUT/model.safetensors" ]
