#!/bin/bash
# Submit this from the repository root. Its arguments go to train.py: sbatch examples/train.sbatch --steps=1000
#SBATCH --nodes=3
#SBATCH --ntasks-per-node=1
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --no-kill

head=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)

# srun returns the worst exit code of all nodes, which reports a failure even if the training has survived a lost node.
# The first node hosts the store and stays until the job has ended, so it records its exit code in this file.
export RESULT="checkpoints/$SLURM_JOB_ID.exit-code"
mkdir -p checkpoints
rm -f "$RESULT"
record_result='
    if [ "$SLURM_NODEID" != 0 ]; then exec "$@"; fi
    trap : TERM INT HUP QUIT USR1 USR2  # torchrun gets these signals, too, and needs time to stop its workers.
    "$@"
    code=$?
    echo "$code" >"$RESULT"
    exit "$code"
'

# Without --no-kill on both sbatch and srun, Slurm ends the whole job when one node fails.
# Without --kill-on-bad-exit=0 and --wait=0, the site's settings can end it when one agent exits.
# At the time limit, workers have only the site's KillWait to save (30 s by default), whatever --shutdown-timeout says.
srun --no-kill --kill-on-bad-exit=0 --wait=0 bash -c "$record_result" bash \
    torchrun --nnodes=2:"$SLURM_JOB_NUM_NODES" --nproc-per-node=1 --max-restarts=3 \
    --rdzv-backend=rallypoint-c10d --rdzv-endpoint="$head":29400 --rdzv-id="$SLURM_JOB_ID" \
    --rdzv-conf=no_retry_exit_code=64 \
    examples/train.py --checkpoints="checkpoints/$SLURM_JOB_ID" "$@"
code=$(cat "$RESULT" || echo 1)

# 64 says that the training has failed for good. After any other failure, such as lost nodes, try up to three times more.
# The state is checked because scontrol would also requeue a job that has just been cancelled.
if [ "$code" != 0 ] && [ "$code" != 64 ] && [ "${SLURM_RESTART_COUNT:-0}" -lt 3 ] &&
    [ "$(squeue --noheader --jobs="$SLURM_JOB_ID" --format=%T)" = RUNNING ]; then
    scontrol requeue "$SLURM_JOB_ID"
fi
exit "$code"
