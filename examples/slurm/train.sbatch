#!/bin/bash
# Trains over RDMA, by default with one peer on each of eight nodes, and resumes after time limits,
# preemption and node failures. Submit it from the repository root, with Gossamer on PATH:
#   sbatch examples/slurm/train.sbatch [COMMAND...]
# Within salloc, which holds the nodes already, start it with bash instead of sbatch.
#SBATCH --job-name=gossamer
#SBATCH --nodes=8 --ntasks-per-node=1
# Launching kernels, the exchange and the data loaders each need a core, but Slurm's default is one per task.
#SBATCH --cpus-per-task=4
#SBATCH --time=08:00:00
#SBATCH --signal=USR1@120
#SBATCH --requeue --open-mode=append
# RDMA pins memory, so do not inherit the login node's locked-memory limit.
#SBATCH --propagate=NONE

# Some versions of srun do not inherit it.
if [ -n "$SLURM_CPUS_PER_TASK" ]; then export SRUN_CPUS_PER_TASK=$SLURM_CPUS_PER_TASK; fi
# Omitting tcp makes the job fail if RDMA is unavailable, instead of running slowly. This setting selects UCX,
# so it is left out if the environment selects another backend or a provider of libfabric, such as efa or cxi.
case ${GOSSAMER_TRANSPORT_BACKEND:-${GOSSAMER_TRANSPORT:-auto}}$GOSSAMER_TRANSPORT_PROVIDER in
  auto | ucx) export GOSSAMER_TRANSPORT_UCX_TLS=${GOSSAMER_TRANSPORT_UCX_TLS:-rc,sm,self} ;;
esac

if [ $# -eq 0 ]; then set -- gossamer peer examples/slurm/config.yaml; fi

# If a task fails before it has joined, the others cannot notice, so Slurm must end them.
export SLURM_KILL_BAD_EXIT=${SLURM_KILL_BAD_EXIT:-1}
messages=$(mktemp) || exit
# Each peer that stops writes the reason to this file, if its host has it.
GOSSAMER_STOP_REASON_FILE=$(mktemp) || exit
export GOSSAMER_STOP_REASON_FILE
trap 'rm -f "$messages" "$GOSSAMER_STOP_REASON_FILE"' EXIT

# The tasks of a node get consecutive ranks. After scancel or a preemption, tee must live until the tasks have
# saved: their last messages would be lost, and srun kills them on a broken pipe.
{ srun --distribution=block "$@" 2>&1 >&3 | (trap '' TERM && exec tee "$messages") >&2; } 3>&1
status=${PIPESTATUS[0]}
# srun returns 143 if Slurm's SIGTERM has ended a task. The highest other exit code is then the cause.
if [ "$status" = 143 ]; then
  codes=$(sed -n 's/.*srun: error: .*: Exited with exit code //p' "$messages")
  cause=$(grep -vx 143 <<< "$codes" | sort -n | tail -n 1)
  status=${cause:-143}
fi

# `gossamer stop` gives the same exit code as the signal before the time limit, but the job must not return.
if grep -qx command "$GOSSAMER_STOP_REASON_FILE"; then exit "$status"; fi

case $status in
  130 | 138) scontrol requeue "$SLURM_JOB_ID" ;;  # stopped by a signal
  5 | 6 | 134 | 135 | 137 | 139 | 143)            # a peer or node failed, or a signal killed a task
    if [ "${SLURM_RESTART_COUNT:-0}" -lt 20 ]; then scontrol requeue "$SLURM_JOB_ID"; fi ;;
esac
exit "$status"
