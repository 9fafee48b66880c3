#!/usr/bin/env bash
# Tests the two sbatch scripts, unchanged, on a temporary SLURM cluster on this machine. Its five nodes declare GPUs, but
# train a tiny GPT on the CPU. It needs root, the Debian packages slurm-wlm, munge and iproute2, and a machine without
# GPUs. Arguments go to pytest.
#   bash scripts/test_slurm.sh
#   bash scripts/test_slurm.sh -k "time_limit or crash"     # a subset; --collect-only lists all
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/environment.sh
use_environment tests/requirements.txt
export OMP_NUM_THREADS=1 # Several workers share the cores.
exec python -m pytest -m slurm tests/slurm "$@"
