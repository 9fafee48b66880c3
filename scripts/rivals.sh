#!/usr/bin/env bash
# Runs a benchmark with torchft and hivemind, which it installs into an environment of their own, .venv-rivals.
#   bash scripts/rivals.sh race torchft
#   bash scripts/rivals.sh pauses torchft hivemind --repeats 3
# docs/results/slow-links.md has the method and the results.
set -euo pipefail
cd "$(dirname "$0")/.."

case "${1:-}" in
    race) module=scripts.lab.rivals.race ;;
    pauses) module=scripts.lab.pauses ;;
    *)
        echo "scripts/rivals.sh: the first argument must be race or pauses, not '${1:-}'" >&2
        exit 2
        ;;
esac

. scripts/environment.sh
activate .venv-rivals
add_packages scripts/lab/rivals/requirements.txt
exec python -m "$module" "${@:2}"
