"""Small untrained models, saved in the format of train.py or of transformers."""

import string
from pathlib import Path
from typing import TYPE_CHECKING

import torch
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

from config import ModelConfig
from model import GPT

if TYPE_CHECKING:
    from transformers import LlamaForCausalLM

CONTEXT = 16
LLAMA_SETTINGS = {
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "hidden_size": 16,
    "intermediate_size": 24,
    "vocab_size": 300,
    "max_position_embeddings": 40,
    "tie_word_embeddings": True,
}


def save_model(path: Path, *, vocab_size: int = 50304, bias: bool = False) -> GPT:
    """Write a small best_model.pth, whose predictions are far from uniform, and return its model."""
    torch.manual_seed(0)
    cfg = ModelConfig(n_layers=2, n_heads=2, n_embd=8, vocab_size=vocab_size, bias=bias)
    model = GPT(cfg, CONTEXT).eval()
    with torch.no_grad():
        for p in model.parameters():
            p.add_(torch.randn_like(p), alpha=0.5)
        # If sampling failed to mask the padding tokens, it would nearly always pick one.
        model.wte.weight[50257:] *= 1e3
    torch.save({"model": model.state_dict(), "model_config": cfg.model_dump(), "context_length": CONTEXT}, path)
    return model


def save_llama(directory: Path, **settings: object) -> LlamaForCausalLM:
    """Write a small Llama with transformers, and return it. Its weights are so large that every setting matters."""
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    model = LlamaForCausalLM(LlamaConfig(**(LLAMA_SETTINGS | settings))).eval()
    with torch.no_grad():
        for p in model.parameters():
            p.add_(torch.randn_like(p), alpha=0.3)
    model.save_pretrained(directory)
    return model


def llama_2_tokenizer() -> Tokenizer:
    """Return a small tokenizer of Llama 2's kind: it strips the first space, and spells most characters in bytes."""
    special = ["<unk>", "<s>", "</s>", "<|im_end|>"]
    pieces = [*special, *(f"<0x{byte:02X}>" for byte in range(256)), "\u2581", "\u65e5", *string.ascii_lowercase]
    tokenizer = Tokenizer(models.BPE({piece: i for i, piece in enumerate(pieces)}, [], byte_fallback=True))
    tokenizer.add_special_tokens(special)
    tokenizer.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme="first", split=False)
    tokenizer.decoder = decoders.Sequence(
        [decoders.Replace("\u2581", " "), decoders.ByteFallback(), decoders.Fuse(), decoders.Strip(" ", left=1)]
    )
    return tokenizer
