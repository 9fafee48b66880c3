#!/usr/bin/env bash
# Runs the tests that need at least one GPU, and prints a short report to paste into a bug report. That takes an
# estimated 20 minutes. Exits with code 2 if there is no GPU. Arguments go to pytest. One test downloads GPT-2's
# weights, and a text unless SHAKESPEARE_TXT names a copy. Without them, the report says so.
#   bash scripts/test_gpu.sh
#   bash scripts/test_gpu.sh -k "itself or simulation"
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/environment.sh
use_environment tests/requirements.txt
export OMP_NUM_THREADS=1 PYTORCH_NVML_BASED_CUDA_CHECK=1 # Detect GPUs without initializing CUDA, so workers can fork.
if ! python -c 'import sys, torch; sys.exit(not torch.cuda.is_available())'; then
    echo "test_gpu.sh: torch finds no GPU on this machine" >&2
    exit 2
fi
exec python -m pytest -m gpu --tb=short tests/gpu "$@"
