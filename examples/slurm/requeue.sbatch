#!/bin/bash
#SBATCH --requeue --signal=USR1@120 --open-mode=append --cpus-per-task=4
GOSSAMER_STOP_REASON_FILE=$(mktemp) && export GOSSAMER_STOP_REASON_FILE
trap 'rm -f "$GOSSAMER_STOP_REASON_FILE"' EXIT
srun --cpus-per-task="$SLURM_CPUS_PER_TASK" python "$@"
status=$?
if grep -qx command "$GOSSAMER_STOP_REASON_FILE"; then exit $status; fi  # stopped by `gossamer stop`
if [ $status = 130 ] || [ $status = 143 ]; then scontrol requeue "$SLURM_JOB_ID"; fi  # stopped by the signal
exit $status
