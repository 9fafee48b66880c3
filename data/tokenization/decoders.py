"""Complete a self-made tokenizer, so that decoding restores the text. Samples and bits per byte rely on that.

Without a decoder, the tokenizers library joins the tokens' spellings with spaces, which is right only for whole words.
"""

import string

lazy from tokenizers import Tokenizer, decoders, models, pre_tokenizers
lazy from tokenizers.decoders import Decoder

_SPACE_MARK = "\u2581"  # SentencePiece writes a space as this character.
_BYTE_PIECE = "<0x0A>"  # It spells a character that it lacks in such pieces.
_CONTROL_PIECES = {"<unk>", "<s>", "</s>"}

_CHARACTER = "\u65e5"
_CHARACTER_AS_BYTES = "\xe6\u0139\xa5"  # in GPT-2's notation


def complete_decoding_(tokenizer: Tokenizer) -> None:
    """Give a tokenizer the decoder that it lacks, or make a plain list of SentencePiece's pieces handle spaces."""
    if _is_list_of_pieces(tokenizer):
        _read_as_sentencepiece_(tokenizer)
    elif tokenizer.decoder is None and (decoder := _derive_decoder(tokenizer)):
        tokenizer.decoder = decoder


def _derive_decoder(tokenizer: Tokenizer) -> Decoder | None:
    """Return the decoder that undoes what a tokenizer does to a text, or None if spaces must separate its tokens."""
    before, _, after = _preprocess(tokenizer, "a b").partition("a")
    space = after.removesuffix("b")
    prefix = getattr(tokenizer.model, "continuing_subword_prefix", None)
    suffix = getattr(tokenizer.model, "end_of_word_suffix", None)

    if space and _CHARACTER_AS_BYTES in _preprocess(tokenizer, _CHARACTER):
        return decoders.ByteLevel()
    if not space and suffix:
        return decoders.BPEDecoder(suffix)
    if not space and prefix:
        return decoders.WordPiece(prefix, cleanup=False)  # The cleanup would remove spaces before punctuation.

    if not space or (space == " " and _has_other_separator(tokenizer)):
        return None
    return _join_pieces(space, strips_first_space=before == space, affixes=(prefix, suffix))


def _has_other_separator(tokenizer: Tokenizer) -> bool:
    """Return whether the text is split into words by the user's own code, or at a character that is then removed."""
    if tokenizer.pre_tokenizer is None:
        return isinstance(tokenizer.model, models.WordLevel) and tokenizer.token_to_id(" ") is None

    pieces = tokenizer.pre_tokenizer.pre_tokenize_str(string.printable)
    return sum(len(piece) for piece, _ in pieces) < len(string.printable)


def _preprocess(tokenizer: Tokenizer, text: str) -> str:
    """Return a text as the tokenizer's model gets it."""
    if tokenizer.normalizer is not None:
        text = tokenizer.normalizer.normalize_str(text)
    if tokenizer.pre_tokenizer is None:
        return text
    return "".join(piece for piece, _ in tokenizer.pre_tokenizer.pre_tokenize_str(text))


def _join_pieces(space: str, *, strips_first_space: bool, affixes: tuple[str | None, ...] = ()) -> Decoder:
    steps: list[Decoder] = [decoders.Replace(affix, "") for affix in affixes if affix]
    steps += [decoders.Replace(space, " "), decoders.ByteFallback(), decoders.Fuse()]
    if strips_first_space:
        steps.append(decoders.Strip(" ", left=1))
    return decoders.Sequence(steps)


def _is_list_of_pieces(tokenizer: Tokenizer) -> bool:
    """Return whether this is vocabulary.py's tokenizer for a meta.pkl that has SentencePiece's mark, and no space."""
    parts = (type(tokenizer.pre_tokenizer), type(tokenizer.model), type(tokenizer.decoder))
    if parts != (pre_tokenizers.Split, models.WordLevel, decoders.Fuse):
        return False

    tokens = tokenizer.get_vocab()
    if " " in tokens or _SPACE_MARK not in tokens:
        return False

    # The mark alone may be a character like any other, such as the lowest bar of a chart.
    has_marked_words = any(token.startswith(_SPACE_MARK) and token != _SPACE_MARK for token in tokens)
    return has_marked_words or _CONTROL_PIECES <= tokens.keys()


def _read_as_sentencepiece_(tokenizer: Tokenizer) -> None:
    mark_spaces = pre_tokenizers.Metaspace(prepend_scheme="first", split=False)
    tokenizer.pre_tokenizer = pre_tokenizers.Sequence([mark_spaces, tokenizer.pre_tokenizer])
    tokenizer.decoder = _join_pieces(_SPACE_MARK, strips_first_space=True)

    ids = tokenizer.get_vocab(with_added_tokens=False)
    if _BYTE_PIECE in ids:  # Like WordLevel, this BPE only looks up each piece, but it can fall back to bytes.
        tokenizer.model = models.BPE(ids, [], unk_token="<unk>", byte_fallback=True, ignore_merges=True)
