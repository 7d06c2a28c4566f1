#!/bin/bash
# Submit this from the repository root. Its arguments go to train.py: sbatch examples/train.sbatch --steps=1000
#SBATCH --nodes=3
#SBATCH --ntasks-per-node=1
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --no-kill

head=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)

# srun returns the worst exit code of all nodes, which reports a failure even if the training has survived a lost node.
# The first node hosts the store and stays until the job has ended, so it records the result in this file.
export SUCCEEDED="checkpoints/$SLURM_JOB_ID.succeeded"
mkdir -p checkpoints
rm -f "$SUCCEEDED"
record_result='
    if [ "$SLURM_NODEID" != 0 ]; then exec "$@"; fi
    trap : TERM INT HUP QUIT USR1 USR2  # torchrun gets these signals, too, and needs time to stop its workers.
    "$@" && touch "$SUCCEEDED"
'

# Without --no-kill on both sbatch and srun, Slurm ends the whole job when one node fails.
# Without --kill-on-bad-exit=0 and --wait=0, the site's settings can end it when one agent exits.
srun --no-kill --kill-on-bad-exit=0 --wait=0 bash -c "$record_result" bash \
    torchrun --nnodes=2:"$SLURM_JOB_NUM_NODES" --nproc-per-node=1 \
    --rdzv-backend=rallypoint-c10d --rdzv-endpoint="$head":29400 --rdzv-id="$SLURM_JOB_ID" \
    examples/train.py --checkpoints="checkpoints/$SLURM_JOB_ID" "$@"
test -e "$SUCCEEDED"
