#!/usr/bin/env bash
# Plots the wall-clock comparisons of gossip, DiLoCo and DDP on slow networks.
#   bash scripts/compare.sh
# It uses the runs stored in docs/results. Missing runs are trained first, which needs root.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/environment.sh
use_environment requirements.txt
exec python -m scripts.lab.race
