#!/bin/bash
# Submit this from the repository root. Its arguments go to train.py: sbatch examples/train_etcd.sbatch --steps=1000
#SBATCH --nodes=3
#SBATCH --ntasks-per-node=1
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --no-kill

export FOLDER="checkpoints/$SLURM_JOB_ID"
mkdir -p "$FOLDER"
rm -f "$FOLDER/no-retry"

# Slurm requeues the job if it loses the machine that runs this script. So one member of etcd here is as good as three.
port=$((20000 + SLURM_JOB_ID % 4000 * 2))  # Jobs may share a machine.
endpoint="$SLURMD_NODENAME:$port"
data=$(mktemp -d)
setsid etcd --data-dir="$data/etcd" --auto-compaction-retention=1h --listen-peer-urls="http://127.0.0.1:$((port + 1))" \
    --listen-client-urls="http://0.0.0.0:$port" --advertise-client-urls="http://$endpoint" >>"$FOLDER/etcd.log" 2>&1 &
etcd=$!
trap 'kill -- -"$etcd"; rm -rf "$data"' EXIT
until (: <"/dev/tcp/127.0.0.1/$port") 2>/dev/null; do
    if ! kill -0 "$etcd" 2>/dev/null || [ "$SECONDS" -gt 120 ]; then
        echo "etcd has not started on $endpoint: see $FOLDER/etcd.log" >&2
        exit 1
    fi
    sleep 0.5
done

note_final_failure='
    trap : TERM INT HUP QUIT USR1 USR2  # torchrun gets these signals, too, and needs time to stop its workers.
    "$@"
    code=$?
    if [ "$code" = 64 ]; then touch "$FOLDER/no-retry"; fi
    exit "$code"
'

# Without --no-kill on both sbatch and srun, Slurm ends the whole job when one node fails.
# Without --kill-on-bad-exit=0 and --wait=0, the site's settings can end it when one agent exits.
# At the time limit, workers have only the site's KillWait to save (30 s by default), whatever --shutdown-timeout says.
srun --no-kill --kill-on-bad-exit=0 --wait=0 bash -c "$note_final_failure" bash \
    torchrun --nnodes=2:"$SLURM_JOB_NUM_NODES" --nproc-per-node=1 --max-restarts=3 \
    --rdzv-backend=rallypoint-etcd3 --rdzv-endpoint="$endpoint" --rdzv-id="$SLURM_JOB_ID" \
    --rdzv-conf=no_retry_exit_code=64 --log-dir="$FOLDER/logs" \
    examples/train.py --checkpoints="$FOLDER" "$@"

# srun returns the worst exit code of all nodes, even if the training has survived a lost one. etcd knows the outcome.
rallypoint status --endpoint "127.0.0.1:$port" --run-id "$SLURM_JOB_ID" --json "$data/status.json"
if grep -qs '"outcome": "succeeded"' "$data/status.json"; then exit 0; fi
if [ -e "$FOLDER/no-retry" ]; then exit 64; fi

# After any other failure, such as lost nodes, try up to three times more.
# The state is checked because scontrol would also requeue a job that has just been cancelled.
if [ "${SLURM_RESTART_COUNT:-0}" -lt 3 ] && [ "$(squeue --noheader --jobs="$SLURM_JOB_ID" --format=%T)" = RUNNING ]; then
    scontrol requeue "$SLURM_JOB_ID"
fi
exit 1
