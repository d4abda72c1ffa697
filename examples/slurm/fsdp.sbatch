#!/bin/bash
# Checks the fabric, then trains on eight nodes with eight GPUs each. Submit it from the repository root:
#   sbatch examples/slurm/fsdp.sbatch [ARGUMENTS OF fsdp.py...]
#SBATCH --job-name=gossamer-fsdp
#SBATCH --nodes=8 --ntasks-per-node=8
# Unlike --gpus-per-task, this lets each task see all GPUs of its node, which NCCL needs for NVLink.
#SBATCH --gpus-per-node=8
# Launching kernels, the exchange and the data loaders each need a core, but Slurm's default is one per task.
#SBATCH --cpus-per-task=4
#SBATCH --exclusive --time=08:00:00
# Even an exclusive job gets only the default amount of memory, unless it asks for all.
#SBATCH --mem=0
#SBATCH --signal=USR1@300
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

srun gossamer doctor --fabric --collect "doctor-$SLURM_JOB_ID.json" || exit

# That script starts the tasks, and requeues the job after a signal or a failure.
exec bash examples/slurm/train.sbatch \
  python examples/slurm/fsdp.py --checkpoints "checkpoints-$SLURM_JOB_ID" "$@"
