"""The plan of a paced race: variants that train for the same time, on nodes of the same speed.

Nothing here trains. Each variant goes through three stages, whose runs are a pure function of the results so far:

1. A probe on the emulated network measures its step time, and so the number of steps that fit into the race.
2. It is tuned on that many steps, by default without a network: first its `choices`, then the learning rate, then the
   warmup. All choices are tried, at the middle learning rate and the first warmup. The other two searches move to
   the better neighbor in their list until none is better. With `tune_each_choice`, every choice gets these two searches
   of its own, and the choices are compared at their best points.
3. It is trained with fresh seeds, on the emulated network unless `timed` is false. Only these runs are reported.

scripts/lab/paced.py is the program of all these runs.
"""

import math
from collections.abc import Iterator
from statistics import mean, stdev
from typing import Annotated, Literal, NamedTuple

from pydantic import Field

from config import Count, Positive, Section, Seed
from scripts.lab.trials import Race, Result, Results, Row, Trial, sort_keys

PACED_PROGRAM = "scripts.lab.paced"
PACED_RESULT = "paced.json"  # The Result of a run, in its directory.
# The links have their latency only while this file is in the run directory. That is during training: the hundreds of
# round trips of a run's start would take half as long as a short race.
LATENCY_SWITCH = "training"
STARTUP_STEPS = 2  # These include connecting and resolving "auto", so they count at the mean time of the other steps.

_CURVE_POINTS = 6


class _Point(NamedTuple):
    """Indices into a variant's choices, the learning rates and the warmups."""

    choice: int
    lr: int
    warmup: int


class Entrant(Section):
    """A variant of a paced race."""

    name: str
    description: str = ""  # a few words for the plot's legend
    plotted: bool = True  # If false, it appears only in the table.
    set: str = ""  # configuration overrides, as on train.py's command line
    choices: list[str] = Field(default=[""], min_length=1)  # alternative overrides, of which tuning picks one
    workers: Count | None = None  # default: the race's
    unlimited: bool = False  # whether its links have neither a rate limit nor latency
    probe_steps: Count = 30  # timed steps of its probe: whole periods of its communication
    tuning_steps: list[Count] | None = None  # length of its tuning runs, per choice; default: as many as fit
    tune_each_choice: bool = False  # for choices whose best learning rates differ, such as optimizers
    lr: Positive | Annotated[list[Positive], Field(min_length=1)] | None = None  # replaces the race's list
    warmup: Positive | None = None  # replaces the race's list
    # Where it is tuned: in local processes, on emulated nodes without limits, or on the race's links and at its pace.
    tuned_on: Literal["loopback", "nodes", "links"] = "loopback"
    # For a variant that needs more CPU time than the pace leaves: its nodes, its links and its clock are this many
    # times slower. The table converts its times back.
    slowdown: Positive = 1.0

    def _find_conflicts(self) -> Iterator[str]:
        if self.tuning_steps is not None and len(self.tuning_steps) != len(self.choices):
            yield f'variant "{self.name}": tuning_steps = {self.tuning_steps} needs one number for each choice'


Rival = tuple[Entrant, list[Result]]  # A variant of another plan, with its reported runs.


class PacedRace(Section):
    """A set of variants that train for the same time on nodes with one worker each."""

    title: str
    workers: Count
    race: str  # bandwidth, minutes and latency; see Race
    sequence_ms: Positive  # every node's time for the forward and backward pass of one sequence
    update_ms: Positive  # every node's time for an optimizer step
    # If false, all times come from the probes, and the reported runs need neither the network nor an idle machine.
    timed: bool = True
    set: str = ""  # configuration overrides for all variants
    shows_traffic: bool = False  # whether the table has a column for it
    picture: str | None = None  # path of the plot, relative to the plan
    lr: Annotated[list[Positive], Field(min_length=1)]
    warmup: Annotated[list[Annotated[float, Field(gt=0, lt=1)]], Field(min_length=1)]  # fractions of the steps
    tuning_seed: Seed
    seeds: Annotated[list[Seed], Field(min_length=1)]
    arms: Annotated[list[Entrant], Field(min_length=1)]

    @property
    def races(self) -> tuple[str, ...]:
        """The conditions, in the form of Study.races."""
        return (self.race,)

    def probes(self, arm: Entrant) -> list[Trial]:
        """Return the runs that measure a variant's step time, one for each of its choices."""
        n_steps = STARTUP_STEPS + arm.probe_steps
        keys = f"train.n_steps={n_steps} train.lr_schedule.warmup_steps={n_steps - 1} train.seed={self.tuning_seed}"
        return [self._trial(arm, f"{choice} {keys}", timed=True) for choice in arm.choices]

    def next_trials(self, arm: Entrant, results: Results) -> list[Trial]:
        """Return the runs of the first stage that a variant has not finished, or none at the end."""
        missing_probes = [trial for trial in self.probes(arm) if trial not in results]
        if missing_probes:
            return missing_probes

        _, tuning_trials = self._tune(arm, results)
        return tuning_trials or [trial for trial in self.final_trials(arm, results) if trial not in results]

    def final_trials(self, arm: Entrant, results: Results) -> list[Trial]:
        """Return the runs that are reported for a tuned variant."""
        best, _ = self._tune(arm, results)
        trials = []
        for seed in self.seeds:
            on_network = self._full_run(arm, best, results, seed=seed, timed=True)
            if self.timed or on_network in results:  # The network does not change the loss after a given step.
                trials.append(on_network)
            else:
                trials.append(self._full_run(arm, best, results, seed=seed, timed=False))
        return trials

    def curve(self, result: Result) -> list[tuple[float, float]]:
        """Return the minutes and losses of a reported run. A run without the network has only its last point."""
        minutes = Race.parse(self.race).minutes
        curve = result.get("curve", [(minutes, result["val_loss"])])
        if self.timed:
            return curve

        n_steps = result.get("n_steps", 1)
        interval = math.ceil(n_steps / _CURVE_POINTS)
        steps = [*range(interval, n_steps, interval), n_steps][-len(curve) :]
        return [(minutes * step / n_steps, loss) for step, (_, loss) in zip(steps, curve, strict=True)]

    def missing_trials(self, results: Results) -> list[Trial]:
        """Return the runs that the variants need next."""
        return [trial for arm in self.arms for trial in self.next_trials(arm, results)]

    def reported_trials(self, results: Results) -> dict[str, list[Trial]]:
        """Return the final runs by the name of their variant."""
        return {arm.name: self.final_trials(arm, results) for arm in self.arms}

    def table(self, results: Results) -> list[Row]:
        """Return one row per variant, or no rows if the race is unfinished."""
        if self.missing_trials(results):
            return []
        return [self._row(arm, results) for arm in self.arms]

    def _row(self, arm: Entrant, results: Results) -> Row:
        best, _ = self._tune(arm, results)
        probe = results[self.probes(arm)[best.choice]]
        runs = [results[trial] for trial in self.final_trials(arm, results)]
        timed_runs = runs if self.timed else [probe]

        losses = [run["val_loss"] for run in runs]
        spread = f" ({stdev(losses):.3f})" if len(losses) > 1 else ""
        n_steps = runs[0].get("n_steps", 0)
        step_s = mean(run.get("step_s", math.nan) for run in timed_runs) / arm.slowdown
        chosen = [run.get("chosen", "") for run in timed_runs]
        sent_mb = mean(run.get("sent_mb", math.nan) for run in runs)
        traffic = {"MB sent/node": f"{sent_mb:.1f}"} if self.shows_traffic else {}
        return {
            "variant": arm.name,
            "loss (sd)" if spread else "loss": f"{mean(losses):.3f}{spread}",
            "steps": str(n_steps),
            "ms/step": f"{1000 * step_s:.0f}",
            "seconds": f"{n_steps * step_s:.1f}",
            **traffic,
            "learning rate": f"{self._lrs(arm)[best.lr]:g}",
            "warmup": f"{self._warmups(arm)[best.warmup]:.0%}",
            "other settings": _describe([arm.choices[best.choice], *chosen]),
        }

    def _tune(self, arm: Entrant, results: Results) -> tuple[_Point, list[Trial]]:
        """Return the best point so far, and the runs that are needed to continue the search."""
        sizes = {"lr": len(self._lrs(arm)), "warmup": len(self._warmups(arm))}
        starts = [_Point(choice, lr=sizes["lr"] // 2, warmup=0) for choice in range(len(arm.choices))]
        if not arm.tune_each_choice:
            return self._search(arm, results, start=starts[0], sizes={"choice": len(starts), **sizes})

        searches = [self._search(arm, results, start=start, sizes=sizes) for start in starts]
        missing = [trial for _, trials in searches for trial in trials]
        if missing:
            return starts[0], missing
        return self._best_of(arm, [point for point, _ in searches], results)

    def _search(
        self, arm: Entrant, results: Results, *, start: _Point, sizes: dict[str, int]
    ) -> tuple[_Point, list[Trial]]:
        """Search along one axis after the other. Return the best point so far, and the runs that are needed next."""
        best = start
        for axis, size in sizes.items():
            while size > 1:
                # The choices have no order, so all of them are tried, and not only the neighbors.
                index = getattr(best, axis)
                others = [i for i in range(size) if i != index and (axis == "choice" or abs(i - index) == 1)]
                points = [best._replace(**{axis: i}) for i in (index, *others)]
                winner, missing = self._best_of(arm, points, results)
                if missing:
                    return best, missing
                if winner == best:
                    break
                best = winner
        return best, []

    def _best_of(self, arm: Entrant, points: list[_Point], results: Results) -> tuple[_Point, list[Trial]]:
        """Return the point with the lowest loss, or the first point and the runs that the comparison lacks."""
        trials = [self._full_run(arm, point, results, seed=self.tuning_seed, timed=False) for point in points]
        missing = [trial for trial in trials if trial not in results]
        if missing:
            return points[0], missing

        # index() finds the first of equal values, so a search stops on a tie.
        losses = [results[trial]["val_loss"] for trial in trials]
        return points[losses.index(min(losses))], []

    def _full_run(self, arm: Entrant, point: _Point, results: Results, *, seed: int, timed: bool) -> Trial:
        """Return a run with as many steps as fit into the race."""
        probe = results[self.probes(arm)[point.choice]]
        step_s = probe.get("step_s", math.nan) / arm.slowdown
        n_steps = max(STARTUP_STEPS + 1, round(60 * Race.parse(self.race).minutes / step_s))
        if arm.tuning_steps and seed == self.tuning_seed:
            n_steps = arm.tuning_steps[point.choice]
        warmup_steps = min(n_steps - 1, math.ceil(n_steps * self._warmups(arm)[point.warmup]))

        overrides = [
            arm.choices[point.choice],
            f"train.n_steps={n_steps}",
            f"train.lr_schedule.lr={self._lrs(arm)[point.lr]:g}",
            f"train.lr_schedule.warmup_steps={warmup_steps}",
            f"train.seed={seed}",
        ]
        if timed:
            overrides.append(f"log.eval_interval={math.ceil(n_steps / _CURVE_POINTS)}")
        else:
            overrides.append(probe.get("chosen", ""))  # Without the network, "auto" would choose differently.
        return self._trial(arm, " ".join(overrides), timed=timed)

    def _trial(self, arm: Entrant, keys: str, *, timed: bool) -> Trial:
        # By default, only the end of a run is evaluated and saved.
        overrides = sort_keys(f"log.eval_interval=1000000 log.checkpoint_interval=1000000 {self.set} {arm.set} {keys}")
        workers = arm.workers or self.workers
        unlimited = f"unlimited {Race.parse(self.race).minutes:g}"
        if not timed and arm.tuned_on != "links":
            race = unlimited if arm.tuned_on == "nodes" else ""
            return Trial(workers, overrides, program=f"{PACED_PROGRAM} 0 0", race=race)

        race = unlimited if arm.unlimited else self.race
        if arm.slowdown != 1:  # Results files identify a race by the plan's own spelling.
            race = str(Race.parse(race).slowed(arm.slowdown))
        pace = f"{self.sequence_ms * arm.slowdown:g} {self.update_ms * arm.slowdown:g}"
        return Trial(workers, overrides, program=f"{PACED_PROGRAM} {pace}", race=race)

    def _lrs(self, arm: Entrant) -> list[float]:
        if isinstance(arm.lr, list):
            return arm.lr
        return [arm.lr] if arm.lr else self.lr

    def _warmups(self, arm: Entrant) -> list[float]:
        return [arm.warmup] if arm.warmup else self.warmup


def _describe(overrides: list[str]) -> str:
    """Return "fragments = 1 or 2" for ["train.fragments=1", "train.fragments=2"]."""
    values: dict[str, list[str]] = {}
    for override in sorted(set(" ".join(overrides).split())):
        key, value = override.removeprefix("train.").removeprefix("--").split("=", 1)
        values.setdefault(key, []).append(value)
    return ", ".join(f"{key} = {' or '.join(alternatives)}" for key, alternatives in values.items())
