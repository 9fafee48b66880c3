#!/usr/bin/env bash
# Rehearses both jobs of the paper's experiment, from sbatch through a time limit to the end, on a temporary SLURM
# cluster with null GPUs. It needs all that test_slurm.sh and test_cuda.sh need. Arguments go to pytest.
#   bash scripts/test_rehearsal.sh
#   bash scripts/test_rehearsal.sh -k gossip     # one job
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/cuda_environment.sh
run_pytest -m rehearsal --tb=short tests/slurm/test_rehearsal.py "$@"
