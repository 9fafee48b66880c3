#!/usr/bin/env bash
# Gossip training under SLURM, on 4 nodes with 4 A100s each. Submit it from the root of the repository:
#   mkdir -p log    # Without it, SLURM fails the job, and leaves no output that says why.
#   sbatch -A PROJECT scripts/d-16xA100.sh $(which torchrun) config/decent-gpt2-small.toml [KEY=VALUE ...]
# The configuration selects the method. The output goes to log/<job id>.out, and the run's files to log/<job id>/.
#
# Edit the lines below, or override them with options of sbatch. Every GPU gets a worker, so the number of all GPUs must
# divide train.global_batch_size. You may need --partition, --mem=64G for every 4 GPUs of a node, and --gres=gpu:4 in
# place of --gpus-per-node. docs/slurm.md has more.
#SBATCH --job-name=d-gpt2-small
#SBATCH --nodes=4
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=4
#SBATCH --cpus-per-task=32
#SBATCH --time=2-00:00:00
#SBATCH --output=log/%j.out
#SBATCH --open-mode=append
#SBATCH --requeue
#SBATCH --signal=B:USR1@300

# Your cluster's `module load`, `source .venv/bin/activate` and `export` lines go here. If only they make torchrun
# available, submit the job with plain `torchrun` in place of $(which torchrun).

# This runs torchrun with train.py on every node. At the warning of --signal, 300 s before the time limit, the workers
# save, and the job requeues itself. So submit a long run only once, and keep --time well above those seconds.
job=${SLURM_SUBMIT_DIR:-.}/scripts/common/slurm_job.sh
[ -f "$job" ] || { echo "$job is missing: submit the job from the root of the repository" >&2; exit 2; }
exec bash "$job" "$@"
