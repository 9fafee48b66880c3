#!/usr/bin/env bash
# Runs the README's two commands in a fresh clone of HEAD with each given Python, and prints one row for each. The Python
# of a virtual environment stands for a user who has activated it, so that environment gets the missing packages.
# A Python takes about 15 minutes. The clones are made in TMPDIR, or else in /var/tmp, and removed afterwards.
#   bash scripts/test_fresh.sh python3.15
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)

make_default_python() { # PYTHON
    local prefix
    prefix=$("$1" -c 'import sys; print(sys.prefix)')
    unset VIRTUAL_ENV CONDA_DEFAULT_ENV

    if [ -e "$prefix/pyvenv.cfg" ]; then
        . "$prefix/bin/activate"
    else
        mkdir "$work/bin"
        ln -s "$("$1" -c 'import sys; print(sys.executable)')" "$work/bin/python3"
        PATH=$work/bin:$PATH
    fi
}

check_python() ( # PYTHON. Fails unless both commands succeed, and the quick start's loss is near 3.8.
    work=$(mktemp -d "${TMPDIR:-/var/tmp}/fresh-XXXXXX") || exit
    trap 'rm -rf "$work"' EXIT
    make_default_python "$1"
    git clone --quiet "$root" "$work/clone" && cd "$work/clone" || exit

    SECONDS=0
    result=passed
    for script in quickstart test; do
        if ! bash "scripts/$script.sh" &>"$work/$script.log"; then
            result=failed
            tail -n 100 "$work/$script.log" >&2
        fi
    done

    torch=$(sed -n 's/.*Backend: .*, torch //p' "$work/quickstart.log")
    loss=$(sed -n 's/.*Val loss: \([0-9.]*\),.*/\1/p' "$work/quickstart.log" | tail -n 1)
    tests=$(tail -n 1 "$work/test.log" | sed 's/^=* //; s/ =*$//')
    [[ $loss == 3.[78]* ]] || result=failed

    echo "| $1 | $(python3 --version) | $torch | $loss | $tests | $((SECONDS / 60)) | $result |"
    [ $result = passed ]
)

for python in "${@:-}"; do
    if ! command -v "$python" >/dev/null; then
        echo "test_fresh.sh: '$python' is not a Python: name at least one, such as python3.15" >&2
        exit 2
    fi
done

echo "| Python | Version | torch | Loss | Tests | Minutes | Result |"
echo "|---|---|---|--:|---|--:|---|"
status=0
for python in "$@"; do
    check_python "$python" || status=1
done
exit $status
