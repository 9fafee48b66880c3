"""Race torchft and hivemind against our streaming DiLoCo, as docs/results/slow-links.md describes.

    bash scripts/rivals.sh race torchft   # train a rival's three seeds again, and print its row
    bash scripts/rivals.sh race           # train the runs that are not stored, and update the table in the docs

Training needs root, iproute2, /dev/net/tun and an otherwise idle machine.
"""

import argparse
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from config import load_config
from scripts.common.command_line import with_exit_code
from scripts.common.markdown_table import markdown
from scripts.experiments import make_corpus, read_results, run_plan, train_missing
from scripts.lab.plan import read_plan
from scripts.lab.race import RESULTS
from scripts.lab.rivals.settings import RIVALS

PLAN = RESULTS / "rivals.toml"


@with_exit_code
def main(argv: list[str] | None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rival", nargs="?", choices=RIVALS, help="whose row to repeat, without storing it")
    args = parser.parse_args(argv)

    if args.rival:
        _repeat_row(args.rival)
    else:
        run_plan(PLAN)
        run_plan(PLAN, page=RESULTS / "slow-links.md")


def _repeat_row(name: str) -> None:
    """Train a variant's reported runs again with its stored tuning, and print its row."""
    plan, config = read_plan(PLAN)
    race = plan.paced_races["rivals"]
    arm = next(arm for arm in race.arms if arm.name == name)
    race = race.model_copy(update={"arms": [arm]})

    results = read_results(PLAN.with_suffix(".jsonl"))
    if not race.missing_trials(results):
        for trial in race.final_trials(arm, results):
            del results[trial]

    make_corpus(load_config(config))
    with TemporaryDirectory() as directory:
        train_missing([race], config, path=Path(directory, "results.jsonl"), results=results, jobs=1)
    print(markdown(race.table(results)))


if __name__ == "__main__":
    sys.exit(main())
