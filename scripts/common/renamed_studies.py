"""Earlier names of the plans and pages in docs/results, which the commands still accept, and removed studies."""

from pathlib import Path

RENAMED_STUDIES = {
    "bits": "int8",
    "home": "streaming",
    "larger": "model-size",
    "shares": "unequal-batches",
    "sixteen": "adamw-16-workers",
    "study": "adamw",
    "thin": "compression",
}

# Pages that are gone, and the page that has their findings now. A plan's page had the name of the plan.
MERGED_PAGES = {
    "adamw": "loss",
    "adamw-16-workers": "loss",
    "compression": "loss",
    "different-data": "loss",
    "int8": "loss",
    "llama": "loss",
    "membership": "loss",
    "model-size": "loss",
    "muon": "loss",
    "nanogpt": "loss",
    "paper-loss": "loss",
    "paper-speed": "cluster",
    "pauses": "slow-links",
    "race": "slow-links",
    "rivals": "slow-links",
    "speed": "slow-links",
    "step-scale": "loss",
    "streaming": "loss",
    "studies": "loss",
    "unequal-batches": "loss",
    "vocabulary": "loss",
}

# The studies that version 0.3 was the last to have, by today's name of their plan.
_REMOVED_STUDIES = {
    "adamw-16-workers": ("embedding", "means"),
    "compression": ("four-streaming",),
    "int8": ("bits-muon",),
    "muon": ("large", "rivals"),
    "unequal-batches": ("muon", "muon_long", "unequal"),
}


def current_path(path: Path) -> Path:
    """Return today's path of a renamed file in docs/results. Any other path, and any that exists, is unchanged."""
    if path.exists() or not _is_in_results(path):
        return path
    if path.suffix == ".md":
        return path.with_stem(current_page(path.stem))
    return path.with_stem(RENAMED_STUDIES.get(path.stem, path.stem))


def current_page(name: str) -> str:
    """Return the name of the page with the findings of an earlier page, or of a plan by its present or earlier name."""
    plan = RENAMED_STUDIES.get(name, name)
    return MERGED_PAGES.get(plan, plan)


def was_removed(plan: Path, study: str) -> bool:
    """Return whether a plan in docs/results had this study in version 0.3."""
    return _is_in_results(plan) and study in _REMOVED_STUDIES.get(plan.stem, ())


def _is_in_results(path: Path) -> bool:
    return path.resolve().parent.match("docs/results")
