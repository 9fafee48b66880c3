#!/usr/bin/env bash
# Tests the two sbatch scripts, unchanged, on temporary SLURM clusters on this machine. Their nodes declare GPUs, but
# train a tiny GPT on the CPU. It needs root, the Debian packages slurm-wlm, munge and iproute2, and a machine without
# GPUs. Arguments go to pytest.
#   bash scripts/test_slurm.sh
#   bash scripts/test_slurm.sh -k "time_limit or crash"     # a subset; --collect-only lists all
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/environment.sh
use_environment tests/requirements.txt

# Each test has its own cluster, and spends most of its time waiting for SLURM's real timeouts.
run_pytest -n 5 --dist loadgroup -m slurm tests/slurm/test_sbatch.py "$@"
