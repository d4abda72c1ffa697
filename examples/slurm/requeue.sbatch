#!/bin/bash
#SBATCH --requeue --signal=USR1@120 --open-mode=append --cpus-per-task=4
srun --cpus-per-task="$SLURM_CPUS_PER_TASK" python "$@"
status=$?
if [ $status = 130 ] || [ $status = 143 ]; then scontrol requeue "$SLURM_JOB_ID"; fi  # stopped by the signal
exit $status
