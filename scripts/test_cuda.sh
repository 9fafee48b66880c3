#!/usr/bin/env bash
# Runs tests/null_gpu: torch's real CUDA build on a stand-in for the driver, which executes no kernel. It needs Linux and
# g++, but no GPU. Unless the active torch is a build for CUDA 13, it installs one into .venv-cuda, which takes 7 GB.
# Arguments go to pytest.
#   bash scripts/test_cuda.sh
#   bash scripts/test_cuda.sh -k "waits or kernels"     # only small models
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/cuda_environment.sh

# One process compiles the models of the real size, while the other runs the remaining files.
run_pytest -n 2 --dist loadfile -m null_gpu --tb=short tests/null_gpu "$@"
