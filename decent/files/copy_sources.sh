#!/usr/bin/env bash
# Copies the Python files and each pyproject.toml of the working directory and of its source directories to TARGET.
# snapshot.py runs a program from such a copy. In a git checkout, TARGET/.git-state records what checkout.py asks git.
#   bash copy_sources.sh TARGET
#
# This is a shell script because a SLURM job may have no Python outside its container. `decent join` also runs it on
# macOS, so it uses nothing that bash 3.2 or the BSD tools lack.
set -u

MAX_SOURCE_ENTRIES=2000 # A larger directory holds an environment, or a corpus of source code.

copy_directory() {
    local source=$1 target=$2 entry modules=()
    mkdir -p "$target" || return

    for entry in "$source"/* "$source"/.[!.]*; do
        if [[ ($entry == *.py || $entry == */pyproject.toml) && -f $entry && -r $entry ]]; then
            modules+=("$entry")
        elif is_source_directory "$entry"; then
            copy_directory "$entry" "$target/${entry##*/}" || return
        fi
    done

    [ ${#modules[@]} = 0 ] || cp -L "${modules[@]}" "$target"
}

is_source_directory() {
    local directory=$1
    if [[ ! -d $directory || ${directory##*/} == .* || -e $directory/pyvenv.cfg ]]; then
        return 1
    elif [ "$directory" -ef log ] || [ "$directory" -ef tests ]; then
        return 1
    elif [[ -L $directory && $(resolve "${directory%/*}") == "$(resolve "$directory")"* ]]; then
        return 1 # The link leads back up.
    elif [ -f "$directory/__init__.py" ]; then
        return 0
    elif [ -L "$directory" ]; then # It may lead to a whole scratch disk with a stray script at its top.
        holds_modules "$directory"
    else
        holds_modules "$directory" -maxdepth 1 || holds_modules "$directory"
    fi
}

# Prints a directory's path without links, and with one slash at its end.
resolve() (
    cd -P "$1" 2>/dev/null && echo "${PWD%/}/"
)

# Tells whether `find`, with these arguments, lists few entries, and a Python file among them.
holds_modules() {
    find -H "$@" 2>/dev/null | awk -v limit=$MAX_SOURCE_ENTRIES '
        NR > limit { exit }
        /\.py$/ { has_module = 1 }
        END { exit !(has_module && NR <= limit) }'
}

describe_git() {
    git rev-parse --short=12 HEAD
    printf '\0'
    git --no-optional-locks status --porcelain -z --no-renames --untracked-files=normal --ignored=matching
} 2>/dev/null

copy_directory . "$1" || exit
if [ -e .git ]; then
    describe_git | cat >"$1/.git-state" || exit
    [ "${PIPESTATUS[0]}" = 0 ] || rm "$1/.git-state" # git is missing, or refuses the checkout.
fi
