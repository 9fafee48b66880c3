"""Read from a Hugging Face model's files how transformers begins, ends and decodes its texts."""

import json
import re
from contextlib import suppress
from typing import Any

lazy from tokenizers import Tokenizer

from data.tokenization.boundaries import Boundaries

GENERATION = "generation_config.json"

Table = dict[str, Any]  # The contents of a JSON file.

_TOKEN_KEYS = ("bos_token_id", "eos_token_id")
_FILE_KEYS = ("transformers_version", "_from_model_config", "_commit_hash")
_SPECIAL_SPELLING = re.compile(r"<.+>|\[.+\]")
_PLACEHOLDER_ID = 2**31


def parse_generation(content: bytes, config: Table) -> Table:
    """Return the contents of generation_config.json. Like transformers, use config.json if it is absent or damaged."""
    with suppress(ValueError, TypeError):
        return dict(json.loads(content))
    return {key: config.get(key) for key in _TOKEN_KEYS}


def infer_boundaries(tokenizer: Tokenizer, end: int | None, *, config: Table, generation: Table) -> Boundaries:
    """Return the boundaries of a model or a tokenizer that another program has saved."""
    ends = _list_ids(generation.get("eos_token_id"))
    if end not in ends:  # They may be defaults that nobody has set.
        ends = list_special_ids(tokenizer, ends) if _has_own_generation(config) else []
    boundaries = Boundaries(end=end, other_ends=tuple(token for token in ends if token != end))

    in_front, _ = find_automatic_ids(tokenizer)
    if len(in_front) == 1:
        return boundaries if in_front == [end] else boundaries._replace(begin=in_front[0])

    # A model that does not generate from its end token, such as a chat model, expects no text after that.
    starts = list_special_ids(tokenizer, generation.get("bos_token_id"))
    if _has_own_generation(config) and starts and starts != [end]:
        return boundaries._replace(empty_prompt=starts[0])
    return boundaries


def select_decoding(config: Table, generation: Table) -> Table | None:
    """Return the settings that an export inherits, such as the temperature, or None if it gets our defaults."""
    if not _has_own_generation(config):
        return None

    decoding = {key: value for key, value in generation.items() if key not in _TOKEN_KEYS + _FILE_KEYS}
    if decoding.get("max_length") == config.get("max_position_embeddings"):  # It then follows a longer context too.
        decoding.pop("max_length", None)
    return decoding


def find_automatic_ids(tokenizer: Tokenizer) -> tuple[list[int], list[int]]:
    """Return the tokens that a tokenizer puts in front of every text in transformers, and those behind it."""
    text = tokenizer.encode("", add_special_tokens=False)
    text.pad(1, pad_id=_PLACEHOLDER_ID)  # No real text is in every vocabulary.

    ids = tokenizer.post_process(text).ids
    position = ids.index(_PLACEHOLDER_ID)
    return ids[:position], ids[position + 1 :]


def list_special_ids(tokenizer: Tokenizer, setting: object) -> list[int]:
    """Return the special tokens in a setting such as eos_token_id. A default id is a word in another vocabulary."""
    registered = tokenizer.get_added_tokens_decoder()
    return [
        token_id
        for token_id in _list_ids(setting)
        if token_id in registered or _SPECIAL_SPELLING.fullmatch(tokenizer.id_to_token(token_id) or "")
    ]


def _list_ids(setting: object) -> list[int]:
    values = setting if isinstance(setting, list) else [setting]
    return [value for value in values if isinstance(value, int) and value >= 0]


def _has_own_generation(config: Table) -> bool:
    """Return whether a model's generation settings are followed. Those of a GPT-2 are rarely more than defaults."""
    return config.get("model_type", "gpt2") != "gpt2"
