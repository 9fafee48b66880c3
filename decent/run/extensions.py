"""Importing the extensions that a configuration selects: DiLoCo, int8, int1 and Llama.

A run imports them before its ranks compare their code, and no module of ours later. So all code that a run may call has
been compared, and a `git pull` during the run cannot mix two versions.
"""

from importlib import import_module

from decent.codecs.factory import find_codecs
from decent.models.factory import find_model_class
from decent.run import Config


def import_extensions(cfg: Config) -> None:
    """Import the extensions that a run may need. They follow from the settings alone, so all ranks import the same."""
    train = cfg.train
    if train.backend_facts.module:
        import_module(train.backend_facts.module)
    if train.backend_facts.gossips:
        find_codecs(train.comm_dtype, sends_momentum=train.averages_moments)
    if cfg.model.facts.NAME != "gpt2":  # The program brings its own GPT-2.
        find_model_class(cfg.model)
