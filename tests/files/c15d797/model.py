"""The GPT-2 language model (Radford et al. 2019), with GPT-2's parameter names. It contains no distributed code.

The architecture comes first and ends with `GPT.forward`. Sampling, evaluation and weight conversion follow.

Shapes: B is the batch size, T the sequence length, C the embedding dimension, H the number of attention heads, and V
the vocabulary size.
"""

import math
import warnings
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

if TYPE_CHECKING:
    from config import ModelConfig

# The key-value cache of one block: a tensor of shape (2, B, H, n, C/H) for each earlier forward pass over n tokens.
Past = list[Tensor]


class Attention(nn.Module):
    """Causal multi-head self-attention, (B, T, C) -> (B, T, C)."""

    def __init__(self, cfg: "ModelConfig") -> None:
        super().__init__()
        self.n_heads = cfg.n_heads
        self.dropout = cfg.dropout
        self.c_attn = nn.Linear(cfg.n_embd, 3 * cfg.n_embd, bias=cfg.bias)
        self.c_proj = nn.Linear(cfg.n_embd, cfg.n_embd, bias=cfg.bias)

    def forward(self, x: Tensor, past: Past | None = None) -> Tensor:
        B, T, C = x.shape
        qkv = self.c_attn(x).view(B, T, 3, self.n_heads, C // self.n_heads)
        q, k, v = qkv.permute(2, 0, 3, 1, 4)  # each (B, H, T, C/H)

        # After the prompt there is a single query, which needs no mask, because all cached keys precede it.
        is_causal = not past

        # Only `generate` uses the cache. It passes the whole prompt first, and then one token at a time. The
        # position of x's first token is the number of cached ones: sum(kv.shape[-2] for kv in past or []).
        if past is not None:
            past.append(torch.stack([k, v]))
            k, v = torch.cat(past, dim=-2)

        dropout = self.dropout if self.training else 0.0
        y = F.scaled_dot_product_attention(q, k, v, dropout_p=dropout, is_causal=is_causal)  # (B, H, T, C/H)

        y = self.c_proj(y.transpose(1, 2).reshape(B, T, C))
        return F.dropout(y, self.dropout, self.training)


class MLP(nn.Module):
    """Two linear layers around a GELU, (B, T, C) -> (B, T, C)."""

    def __init__(self, cfg: "ModelConfig") -> None:
        super().__init__()
        self.dropout = cfg.dropout
        self.c_fc = nn.Linear(cfg.n_embd, 4 * cfg.n_embd, bias=cfg.bias)
        self.c_proj = nn.Linear(4 * cfg.n_embd, cfg.n_embd, bias=cfg.bias)

    def forward(self, x: Tensor) -> Tensor:
        x = self.c_fc(x)
        x = F.gelu(x, approximate="tanh")  # GPT-2 uses this approximation, not the exact GELU.
        x = self.c_proj(x)
        return F.dropout(x, self.dropout, self.training)


class Block(nn.Module):
    """One pre-LN transformer layer, (B, T, C) -> (B, T, C)."""

    def __init__(self, cfg: "ModelConfig") -> None:
        super().__init__()
        self.ln_1 = nn.LayerNorm(cfg.n_embd, bias=cfg.bias)
        self.attn = Attention(cfg)
        self.ln_2 = nn.LayerNorm(cfg.n_embd, bias=cfg.bias)
        self.mlp = MLP(cfg)

    def forward(self, x: Tensor, past: Past | None = None) -> Tensor:
        x = x + self.attn(self.ln_1(x), past)
        return x + self.mlp(self.ln_2(x))


class GPT(nn.Module):
    """GPT-2. The output layer is tied to the token embedding `wte`, so it has no parameter of its own."""

    def __init__(self, cfg: "ModelConfig", context_length: int) -> None:
        super().__init__()
        self.cfg = cfg
        self.context_length = context_length

        # When generate() must slide the context, it leaves the last 8 positions unused. distilgpt2 predicts the end of
        # the text in the last 4, and the rest is margin.
        self.usable_length = context_length - 8 if context_length >= 64 else context_length

        self.wte = nn.Embedding(cfg.vocab_size, cfg.n_embd)
        self.wpe = nn.Embedding(context_length, cfg.n_embd)
        self.h = nn.ModuleList(Block(cfg) for _ in range(cfg.n_layers))
        self.ln_f = nn.LayerNorm(cfg.n_embd, bias=cfg.bias)
        self._init_parameters_()

        # A model that is fine-tuned on shorter sequences keeps its other position embeddings for later use. They are
        # frozen, so weight decay and quantization leave them alone. Unlike a buffer, DDP does not send them every step.
        n_unused = (getattr(cfg, "n_positions", None) or context_length) - context_length
        self.unused_wpe = nn.Parameter(torch.zeros(n_unused, cfg.n_embd), requires_grad=False) if n_unused > 0 else None

    def _init_parameters_(self) -> None:
        """Draw the weights from a normal distribution, and set the biases to zero."""
        std = 0.02
        # Scaling the projections into the residual stream keeps its variance independent of the depth (Radford et al.
        # 2019, section 2.3).
        residual_std = std / math.sqrt(2 * len(self.h))

        for name, p in self.named_parameters():
            if name.endswith("bias"):
                nn.init.zeros_(p)
            elif p.ndim >= 2:
                nn.init.normal_(p, std=residual_std if name.endswith("c_proj.weight") else std)

    def _hidden_states(self, idx: Tensor, caches: list[Past] | None = None, start: int = 0) -> Tensor:
        """Return the input of the output layer, (B, T, C), for token ids (B, T) whose first position is `start`."""
        end = start + idx.shape[1]
        if end > self.context_length:
            raise ValueError(f"a sequence of {end} tokens does not fit context_length = {self.context_length}")

        x = self.wte(idx) + self.wpe.weight[start:end]
        x = F.dropout(x, self.cfg.dropout, self.training)
        for i, block in enumerate(self.h):
            x = block(x, caches[i] if caches else None)
        return self.ln_f(x)

    def forward(self, idx: Tensor, targets: Tensor | None = None) -> tuple[Tensor | None, Tensor | None]:
        """Return (logits, None) without targets, and (None, loss) with them.

        idx and targets are (B, T) int64. The logits are (B, T, V), and the loss is the mean cross-entropy in nats.
        """
        x = self._hidden_states(idx)
        logits = F.linear(x, self.wte.weight)
        if targets is None:
            return logits, None

        # Not returning the logits lets torch.compile fuse the softmax and its gradient with the casts, and overwrite
        # the logits in place. Under autocast that leaves one bfloat16 copy (2 V bytes per token, measured on a CPU)
        # and none in float32. The chunked F.linear_cross_entropy is no alternative: it is opaque to the compiler, and
        # either ignores autocast or rounds the loss to bfloat16.
        loss = F.cross_entropy(logits.flatten(0, 1), targets.flatten())
        return None, loss

    @torch.no_grad()
    def generate(
        self,
        idx: Tensor,
        max_new_tokens: int,
        *,
        temperature: float = 1.0,
        top_k: int | None = None,
        top_p: float = 1.0,
        vocab_size: int | None = None,
        generator: torch.Generator | None = None,
    ) -> Iterator[Tensor]:
        """Yield max_new_tokens sampled tokens, each (B, 1), that continue the prompt idx, (B, T). Call eval() first.

        A text that will not fit the context is cut to its last context_length / 2 tokens whenever it exceeds
        usable_length. If a change to the model has broken the key-value cache, this warns and does without it.

        Args:
            temperature: Divides the logits. 0 selects the most likely token.
            top_k: Sample from the k most likely tokens only.
            top_p: Nucleus sampling threshold: sample from the most likely tokens that reach this total probability.
            vocab_size: Sample ids below this only. It excludes the padding of the model's vocabulary.
        """
        if not 0 <= temperature < math.inf:
            raise ValueError(f"temperature = {temperature} must be finite and at least 0")
        if top_k is not None and top_k < 1:
            raise ValueError(f"top_k = {top_k} must be at least 1")
        if not 0 < top_p <= 1:
            raise ValueError(f"top_p = {top_p} must be above 0 and at most 1")
        if vocab_size is not None and vocab_size < 1:
            raise ValueError(f"vocab_size = {vocab_size} must be at least 1")

        caches: list[Past] = [[] for _ in self.h]
        n_cached = 0
        outgrows_context = idx.shape[1] + max_new_tokens - 1 > self.context_length
        half_context = (self.context_length + 1) // 2

        max_length = self.usable_length if outgrows_context else idx.shape[1] + max_new_tokens - 1
        uses_cache = self._cache_matches_forward(max_length, vocab_size)
        if not uses_cache:
            warnings.warn(
                "the key-value cache gives other logits than GPT.forward, so generate() runs without it, which is "
                "slower; see how Attention.forward and GPT.generate in model.py use it",
                stacklevel=2,
            )

        for _ in range(max_new_tokens):
            if outgrows_context and idx.shape[1] > self.usable_length:
                # The remaining tokens move to new positions, which invalidates their keys and values.
                idx = idx[:, -half_context:]
                caches = [[] for _ in self.h]
                n_cached = 0

            if uses_cache:
                logits = self._next_logits(idx[:, n_cached:], caches, start=n_cached)
                n_cached = idx.shape[1]
            else:
                logits = self._next_logits_uncached(idx)

            logits = logits[:, :vocab_size]
            next_token = _sample(logits, temperature=temperature, top_k=top_k, top_p=top_p, generator=generator)
            idx = torch.cat([idx, next_token], dim=1)
            yield next_token

    def _next_logits(self, new_idx: Tensor, caches: list[Past], start: int) -> Tensor:
        """Add the tokens from position `start` on to the caches, and return the logits of the next token, (B, V)."""
        x = self._hidden_states(new_idx, caches, start)
        return F.linear(x[:, -1], self.wte.weight)

    def _next_logits_uncached(self, idx: Tensor) -> Tensor:
        logits, _ = self.forward(idx)  # Calling self(idx) would compile a compiled model again for every length.
        assert logits is not None
        return logits[:, -1]

    def _cache_matches_forward(self, length: int, vocab_size: int | None) -> bool:
        """Return whether cached decoding gives the logits of forward() at the end of a random text of this length.

        Rotary positions, a sliding window, document masking or another output layer would otherwise train well and
        sample nonsense.
        """
        has_dropout = self.training and self.cfg.dropout > 0
        if has_dropout or length < 1:
            return True

        device = self.wte.weight.device
        generator = torch.Generator().manual_seed(0)
        idx = torch.randint(self.cfg.vocab_size, (1, length), generator=generator)
        idx[0, length // 4] = min(vocab_size or math.inf, self.cfg.vocab_size) - 1  # end-of-text, in GPT-2's tokenizer
        idx = idx.to(device)

        # As in generate(), a prompt comes at once, and then a few tokens one at a time.
        n_prompt = max(1, length - 3)
        caches: list[Past] = [[] for _ in self.h]
        with torch.autocast(device.type, enabled=False):
            expected = self._next_logits_uncached(idx)[:, :vocab_size]
            try:
                cached = self._next_logits(idx[:, :n_prompt], caches, start=0)
                for position in range(n_prompt, length):
                    cached = self._next_logits(idx[:, position : position + 1], caches, start=position)
            except RuntimeError:  # For example, a mask does not fit the cached keys.
                return False

        # A comparison with NaN is false, so the cache is not blamed for weights that have diverged.
        rounding = max(1e-3, 8 * torch.finfo(expected.dtype).eps)
        differs = (cached[:, :vocab_size] - expected).abs().max() > rounding * expected.abs().max()
        return not differs

    def load_weights_(self, state: dict[str, Tensor]) -> None:
        """Load GPT-2 weights in any format that `from_hugging_face` accepts.

        Position embeddings beyond this model's are dropped. Raises a RuntimeError for the weights of another model.
        """
        weights = from_hugging_face(state)
        if "lm_head.weight" in state and hasattr(self, "lm_head"):  # in a model that was changed to have one
            weights["lm_head.weight"] = state["lm_head.weight"]
        elif "wte.weight" in weights:
            _require_tied(state, weights["wte.weight"])

        if "wpe.weight" in weights:
            positions = weights["wpe.weight"]
            weights["wpe.weight"] = positions[: self.context_length]
            if self.unused_wpe is not None:
                weights["unused_wpe"] = positions[self.context_length :][: len(self.unused_wpe)]
        self.load_state_dict(weights)

    def num_params(self, non_embedding: bool = True) -> int:
        """Return the number of parameters. non_embedding excludes `wpe`, but not `wte`, which is the output layer."""
        total = sum(p.numel() for p in self.parameters() if p is not self.unused_wpe)
        return total - self.wpe.weight.numel() if non_embedding else total

    def flops_per_token(self) -> int:
        """Return the FLOPs per token of a forward and backward pass (Chowdhery et al. 2022, PaLM, appendix B)."""
        N = self.num_params()
        L = len(self.h)
        C = self.wte.embedding_dim  # The paper writes this as H Q: heads times head dimension.
        T = self.context_length
        return 6 * N + 12 * L * C * T


def _sample(
    logits: Tensor, *, temperature: float, top_k: int | None, top_p: float, generator: torch.Generator | None
) -> Tensor:
    """Draw one token id for each row of the logits, (B, V) -> (B, 1)."""
    if temperature == 0:
        return logits.argmax(dim=-1, keepdim=True)

    if top_k is not None:
        kth_largest = logits.topk(min(top_k, logits.shape[-1])).values[:, -1:]
        logits = logits.masked_fill(logits < kth_largest, -math.inf)

    # Subtract the maximum first. Otherwise a tiny temperature overflows the logits, and the softmax returns NaN.
    logits = logits.float() - logits.amax(dim=-1, keepdim=True)
    probs = torch.softmax(logits / temperature, dim=-1)

    # Nucleus sampling (Holtzman et al. 2020) keeps a token if all the more likely ones sum to less than top_p.
    if top_p < 1:
        sorted_probs = probs.sort(descending=True).values
        in_nucleus = sorted_probs.cumsum(dim=-1) - sorted_probs < top_p
        threshold = sorted_probs.masked_fill(~in_nucleus, math.inf).amin(dim=-1, keepdim=True)
        probs = probs.masked_fill(probs < threshold, 0.0)

    return torch.multinomial(probs, num_samples=1, generator=generator)


@torch.no_grad()
def total_loss(model: Callable[..., Any], batches: Iterable[tuple[Tensor, Tensor]]) -> Tensor:
    """Return [summed loss in nats, number of targets] as a float64 tensor.

    Args:
        model: A GPT, or a data-parallel wrapper around one.
        batches: Pairs of token ids and targets, each (B, T). Targets of -100 are ignored.
    """
    totals = torch.zeros(2, dtype=torch.float64)
    for x, y in batches:
        n_targets = (y >= 0).sum()
        _, mean_loss = model(x, y)
        if y.is_mps:  # MPS has no float64.
            mean_loss = mean_loss.cpu()
            n_targets = n_targets.cpu()

        # The mean over no targets is NaN. torch.where discards it without synchronizing with the GPU.
        summed_loss = torch.where(n_targets > 0, mean_loss.double() * n_targets, 0)
        totals = totals.to(summed_loss.device) + torch.stack([summed_loss, n_targets])
    return totals


# Hugging Face stores these weights as (in, out), whereas nn.Linear stores (out, in).
_TRANSPOSED = ("c_attn.weight", "c_proj.weight", "c_fc.weight")

# Other implementations also save the causal masks and the tied output layer, which are not parameters here.
_REDUNDANT = (".attn.bias", ".attn.masked_bias", "lm_head.weight")


def _require_tied(state: dict[str, Tensor], embedding: Tensor) -> None:
    """Raise a RuntimeError if a state dict has an output layer of its own, without which it would predict nonsense."""
    for name, tensor in state.items():
        if name.endswith("lm_head.weight"):
            is_tied = tensor.shape == embedding.shape and tensor.to(embedding).allclose(embedding, 0, 0, equal_nan=True)
            if not is_tied:
                raise RuntimeError(
                    "lm_head.weight differs from wte.weight, but GPT-2 ties its output layer to the embedding; "
                    "to load this model, give GPT in model.py an lm_head, and use it in forward()"
                )


def _join_positions(state: dict[str, Tensor]) -> dict[str, Tensor]:
    """Return a state dict with all position embeddings in `wpe`, including those that fine-tuning has not used."""
    joined = dict(state)
    if "unused_wpe" in joined:
        joined["wpe.weight"] = torch.cat([joined["wpe.weight"], joined.pop("unused_wpe")])
    return joined


def to_hugging_face(state: dict[str, Tensor]) -> dict[str, Tensor]:
    """Convert a state dict of GPT to one of Hugging Face's GPT2LMHeadModel. Missing biases become zeros."""
    converted: dict[str, Tensor] = {}
    for name, tensor in _join_positions(state).items():
        converted[f"transformer.{name}"] = tensor.T.contiguous() if name.endswith(_TRANSPOSED) else tensor

        if name not in ("wte.weight", "wpe.weight"):
            bias_name = name.replace("weight", "bias")
            converted.setdefault(f"transformer.{bias_name}", tensor.new_zeros(len(tensor)))
    return converted


def from_hugging_face(state: dict[str, Tensor]) -> dict[str, Tensor]:
    """Convert a GPT-2 state dict from Hugging Face, nanoGPT or this project to a state dict of GPT."""
    weights: dict[str, Tensor] = {}
    for saved_name, tensor in state.items():
        name = saved_name.removeprefix("_orig_mod.").removeprefix("transformer.")
        if not name.endswith(_REDUNDANT):
            weights[name] = tensor
    weights = _join_positions(weights)

    # The attention projection reveals the layout: it is (C, 3C) in Hugging Face's, and (3C, C) in nn.Linear's.
    projections = [tensor for name, tensor in weights.items() if name.endswith("c_attn.weight")]
    is_transposed = any(tensor.shape[0] < tensor.shape[1] for tensor in projections)
    if is_transposed:
        return {name: tensor.T if name.endswith(_TRANSPOSED) else tensor for name, tensor in weights.items()}
    return weights
