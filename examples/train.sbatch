#!/bin/bash
# Submit this from the repository root. Its arguments go to train.py: sbatch examples/train.sbatch --steps=1000
#SBATCH --nodes=3
#SBATCH --ntasks-per-node=1
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --no-kill

head=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)

# Without --no-kill on both sbatch and srun, Slurm ends the whole job when one node fails.
srun --no-kill --kill-on-bad-exit=0 \
    torchrun --nnodes=2:"$SLURM_JOB_NUM_NODES" --nproc-per-node=1 \
    --rdzv-backend=rallypoint-c10d --rdzv-endpoint="$head":29400 --rdzv-id="$SLURM_JOB_ID" \
    examples/train.py --checkpoints="checkpoints/$SLURM_JOB_ID" "$@"
