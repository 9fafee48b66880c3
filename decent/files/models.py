"""Find the files of a model and of its tokenizer. torch is imported only if a checkpoint has to be read for that.

    log/RUN, log/RUN/best_model.pth     a run of train.py, at its lowest validation loss
    log/RUN/checkpoint                  the same run at its latest checkpoint; append /step-000001000 for an earlier one
    out/ckpt.pt, or out                 a checkpoint of nanoGPT, or of a project that descends from it
    DIRECTORY                           a Hugging Face model directory, with config.json and weights
    openai-community/gpt2               such a directory on the Hub, which is downloaded once

Every command that takes a model, and the option --tokenizer, names it in one of these ways.
"""

import json
import os
import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from decent.files import reading
from decent.files.formats import holds_tensors, load_tensors
from decent.files.hub import download_model
from decent.files.paths import require_no_broken_link, require_no_url
from decent.files.run_records import read_settings

CONFIG = "config.json"
WEIGHTS = "model.safetensors"
TRAINED_HERE = "trained_with_decent"  # The key in config.json that marks the export of a run of train.py.

_SAFETENSORS_PATTERNS = (WEIGHTS, "model-*-of-*.safetensors")
_PICKLE_PATTERNS = ("pytorch_model.bin", "pytorch_model-*-of-*.bin")
_HUB_NAME = re.compile(r"[\w-][\w.-]*(/[\w-][\w.-]*)?")
_HUB_URL = re.compile(r"(https?://(www\.)?(huggingface|hf)\.co/|hf://)(?P<path>[^?#]*)", re.IGNORECASE)
_PAGE_OF_A_MODEL = re.compile(r"/(tree|blob|resolve)/.*")

# Files that are incomplete without the others in their directory.
_PARTS_OF_A_DIRECTORY = (CONFIG, "tokenizer.json", "tokenizer_config.json", "vocab.json", "merges.txt")


def find_model(source: str, *, only: Sequence[str] = ()) -> Path:
    """Return the local path of a model, downloading it from the Hub if necessary.

    Args:
        only: the names of the files to download. By default, these are the weights and all that describes them.
    """
    _require_no_hub_url(source)
    require_no_url(source, "the model")
    path = Path(os.path.expanduser(source))
    require_no_broken_link(path)
    if not path.exists() and _HUB_NAME.fullmatch(source):
        return download_model(source, list(only)) if only else _download_with_weights(source)

    path.stat()  # Report a missing file as missing, not as damaged.
    is_part_of_weights = path in list_weight_files(path.parent) and not _is_bare_state_dict(path)
    return path.parent if is_part_of_weights or path.name in _PARTS_OF_A_DIRECTORY else path


def _require_no_hub_url(source: str) -> None:
    """Raise a ValueError for the address of a model's web page, or of one of its files."""
    url = _HUB_URL.match(source)
    if url is None or os.path.exists(source):
        return

    repository_path = _PAGE_OF_A_MODEL.sub("", url["path"]).strip("/")
    owner_and_model = repository_path.split("/")[:2]
    name = "/".join(owner_and_model)
    raise ValueError(f"the model {url[0]} is a URL: pass its name on the Hub instead, {name or 'OWNER/MODEL'}")


def _download_with_weights(name: str) -> Path:
    # Many models have their weights in both formats, so pickles are downloaded only as a fallback.
    directory = download_model(name, ["*.json", "merges.txt", "chat_template.jinja", *_SAFETENSORS_PATTERNS])
    if list_weight_files(directory):
        return directory
    return download_model(name, list(_PICKLE_PATTERNS))


def _is_bare_state_dict(path: Path) -> bool:
    """Return whether a weight file has only the name of a Hugging Face model's: no config.json gives its sizes."""
    config_path = path.parent / CONFIG
    has_sizes = config_path.is_file() and b'"vocab_size"' in config_path.read_bytes()
    is_shard = "-of-" in path.name
    return not has_sizes and not is_shard


def find_model_file(path: Path) -> Path:
    """Return the model file that a directory stands for, or else `path` itself."""
    for name in ("best_model.pth", "ckpt.pt"):
        if (path / name).exists():
            return path / name

    # build-nanogpt writes model_05000.pt, model_10000.pt and so on.
    numbered = [file for file in path.glob("model_*.pt") if file.stem.removeprefix("model_").isdecimal()]
    if numbered and not list_weight_files(path):
        return max(numbered, key=lambda file: int(file.stem.removeprefix("model_")))
    return path


def list_weight_files(directory: Path) -> list[Path]:
    """Return the weight file of a Hugging Face model, or its shards. safetensors take precedence over pickles."""
    for pattern in _SAFETENSORS_PATTERNS + _PICKLE_PATTERNS:
        files = sorted(directory.glob(pattern))
        if files:
            return files
    return []


def count_embeddings(path: Path) -> int | None:
    """Return the number of token embeddings of a model, or None if `path` has no model that reveals it."""
    model_file = find_model_file(path)

    if path.is_dir():
        with suppress(LookupError, TypeError):
            return _read_run_config(path)["model"]["vocab_size"]
    if model_file.is_dir():
        with suppress(OSError, ValueError, LookupError, TypeError):
            return json.loads((path / CONFIG).read_bytes())["vocab_size"]

    saved = _peek(model_file)
    for state in (saved, *saved.values()):
        if isinstance(state, dict):
            for name, tensor in state.items():
                if str(name).endswith(("wte.weight", "lm_head.weight")):
                    return len(tensor)
    return None


def is_from_train_py(path: Path) -> bool:
    """Return whether a model is a run of train.py, one of its checkpoints, or its best_model.pth under any name."""
    return bool(_read_run_config(path)) or "model_config" in _peek(find_model_file(path))


def is_export_of_a_run(path: Path) -> bool:
    """Return whether a model is a Hugging Face model directory that export_hf has made from a run of train.py."""
    with suppress(OSError, ValueError):
        return TRAINED_HERE in json.loads((path / CONFIG).read_bytes())
    return False


def list_vocabularies(path: Path) -> list[Path]:
    """Return the files and directories that may hold a model's tokenizer: the model's first, then its dataset's."""
    # A run's checkpoint directory may be a link to another disk, which has no tokenizer.
    path = Path(os.path.abspath(path)) if _read_run_config(path) else path.resolve()
    run_dir = find_run_directory(path)
    model_file = find_model_file(path)

    # A run's best_model.pth holds the same tokenizer as its directory, which can be read without torch. In any other
    # directory, the tokenizer may be another model's.
    is_run = path == run_dir and _read_run_config(path)
    places = [path, model_file] if is_run else [model_file, path, run_dir]

    if re.fullmatch(r"checkpoint-\d+", run_dir.name):  # transformers' Trainer writes these into its output directory.
        places.append(run_dir.parent)

    # A prepared dataset may have been prepared again since. Runs on it keep a copy of its tokenizer.
    places += [dataset for dataset in _guess_datasets(model_file) if not _is_prepared(dataset)]
    return [place for place in dict.fromkeys(places) if reading.is_accessible(place)]


def find_run_directory(path: Path) -> Path:
    """Return the directory of a model, or for RUN/checkpoint and RUN/checkpoint/STEP the directory RUN."""
    directory = path if reading.is_directory(path) else path.parent
    for candidate in (directory, directory.parent):
        if candidate.name == "checkpoint":
            return candidate.parent
    return directory


def _read_run_config(path: Path) -> dict[str, Any]:
    """Return the configuration of the run of train.py that a path belongs to, or {} if there is none."""
    return read_settings(find_run_directory(path))


def _guess_datasets(model_file: Path) -> list[Path]:
    """Return the directories in which a model's training data may be."""
    run_dir = find_run_directory(model_file)
    if data_dir := _read_run_config(model_file).get("data_dir"):
        # A relative data_dir starts where the run was launched, which is usually two levels above log/RUN.
        return [Path(data_dir), run_dir.parent.parent / data_dir]

    # nanoGPT stores the name of the dataset in its checkpoint.
    config = _peek(model_file).get("config")
    if isinstance(config, dict) and "dataset" in config:
        return [run_dir.parent / "data" / str(config["dataset"])]
    return []


def _is_prepared(dataset: Path) -> bool:
    """Return whether a directory has the meta.json of `decent prepare`. Other programs use that name too."""
    meta_path = dataset / "meta.json"
    return meta_path.is_file() and b'"source_fingerprint"' in meta_path.read_bytes()


def _peek(path: Path) -> dict[str, Any]:
    """Return the contents of a checkpoint without reading its tensors, or {} if `path` is not a readable one."""
    with suppress(Exception):  # A damaged file can raise any exception, which the reader of its weights explains.
        if holds_tensors(path):
            return load_tensors(path, mmap=True)
    return {}
