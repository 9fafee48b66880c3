"""The Llama language model (Touvron et al. 2023), as LlamaForCausalLM in transformers computes it.

Read it beside model.py, which has GPT-2 in the same order and with the same symbols. In addition, D is the size of a
head, and K the number of heads of keys and values. ../facts.py refuses the variants that this file lacks, such as
an untied output layer or scaled rotary positions.
"""

import math
from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple, Self

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from decent.models.base import LanguageModel
from decent.models.facts import LlamaArchitecture
from decent.models.llama.weights import load_llama_weights_
from decent.models.sampling import Past, extend_cache_

if TYPE_CHECKING:
    from config import ModelConfig


class Rotation(NamedTuple):
    """Rotary position embeddings (Su et al. 2021), which have no parameters.

    A head holds D/2 complex numbers, and at position t the i-th of them is rotated by the angle t / theta^(2i/D). The
    product of a query and a key then depends on their positions only through their distance.
    """

    cos: Tensor  # (T, D/2)
    sin: Tensor

    @staticmethod
    def at(positions: Tensor, head_size: int, theta: float) -> "Rotation":
        exponents = torch.arange(0, head_size, 2, dtype=torch.float32, device=positions.device) / head_size
        frequencies = 1 / theta**exponents
        angles = positions[:, None] * frequencies  # in float32, also under autocast
        return Rotation(angles.cos(), angles.sin())

    def apply(self, x: Tensor) -> Tensor:
        """Rotate queries or keys, (..., T, D). As in transformers, the first half of a head has the real parts."""
        real, imaginary = x.chunk(2, dim=-1)
        rotated = [real * self.cos - imaginary * self.sin, imaginary * self.cos + real * self.sin]
        return torch.cat(rotated, dim=-1).type_as(x)


class Attention(nn.Module):
    """Causal grouped-query attention (Ainslie et al. 2023) with rotary positions, (B, T, C) -> (B, T, C)."""

    def __init__(self, cfg: "ModelConfig") -> None:
        super().__init__()
        facts = LlamaArchitecture(cfg)
        self.head_size = facts.head_size
        self.group_size = cfg.n_heads // facts.n_kv_heads
        self.dropout = cfg.dropout

        kv_width = facts.n_kv_heads * facts.head_size
        self.q_proj = nn.Linear(cfg.n_embd, cfg.n_embd, bias=False)
        self.k_proj = nn.Linear(cfg.n_embd, kv_width, bias=False)
        self.v_proj = nn.Linear(cfg.n_embd, kv_width, bias=False)
        self.o_proj = nn.Linear(cfg.n_embd, cfg.n_embd, bias=False)

    def forward(self, x: Tensor, rotation: Rotation, past: Past | None = None) -> Tensor:
        B, T, C = x.shape
        q = self.q_proj(x).view(B, T, -1, self.head_size).transpose(1, 2)  # (B, H, T, D)
        k = self.k_proj(x).view(B, T, -1, self.head_size).transpose(1, 2)  # (B, K, T, D)
        v = self.v_proj(x).view(B, T, -1, self.head_size).transpose(1, 2)
        q = rotation.apply(q)
        k = rotation.apply(k)

        is_causal = not past  # The key-value cache works as in model.py.
        if past is not None:
            k, v = extend_cache_(past, k, v)

        # H/K query heads share each head of keys and values. Passing enable_gqa would save these copies. But
        # GPUs have no flash attention in float32, and that option would then store all T x T attention weights.
        if self.group_size > 1:
            k = k.repeat_interleave(self.group_size, dim=1)  # (B, H, T, D)
            v = v.repeat_interleave(self.group_size, dim=1)

        dropout = self.dropout if self.training else 0.0  # Llama has dropout nowhere else.
        y = F.scaled_dot_product_attention(q, k, v, dropout_p=dropout, is_causal=is_causal)  # (B, H, T, D)
        return self.o_proj(y.transpose(1, 2).reshape(B, T, C))


class MLP(nn.Module):
    """SwiGLU (Shazeer 2020), in which one projection gates another, (B, T, C) -> (B, T, C)."""

    def __init__(self, cfg: "ModelConfig") -> None:
        super().__init__()
        width = LlamaArchitecture(cfg).mlp_width  # The default of 8/3 C gives as many weights as GPT-2's MLP has.
        self.gate_proj = nn.Linear(cfg.n_embd, width, bias=False)
        self.up_proj = nn.Linear(cfg.n_embd, width, bias=False)
        self.down_proj = nn.Linear(width, cfg.n_embd, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        return self.down_proj(F.silu(self.gate_proj(x)) * self.up_proj(x))


class Block(nn.Module):
    """One transformer layer with RMSNorm (Zhang and Sennrich 2019) before each half, (B, T, C) -> (B, T, C)."""

    def __init__(self, cfg: "ModelConfig") -> None:
        super().__init__()
        self.ln_1 = nn.RMSNorm(cfg.n_embd, eps=cfg.norm_eps)
        self.attn = Attention(cfg)
        self.ln_2 = nn.RMSNorm(cfg.n_embd, eps=cfg.norm_eps)
        self.mlp = MLP(cfg)

    def forward(self, x: Tensor, rotation: Rotation, past: Past | None = None) -> Tensor:
        x = x + self.attn(self.ln_1(x), rotation, past)
        return x + self.mlp(self.ln_2(x))


class Llama(LanguageModel):
    """Llama. The output layer is tied to the token embedding `wte`, so that workers exchange fewer parameters."""

    has_fused_qkv = False

    def __init__(self, cfg: "ModelConfig", context_length: int) -> None:
        facts = LlamaArchitecture(cfg)
        super().__init__(facts, context_length)
        self.head_size = facts.head_size

        self.wte = nn.Embedding(cfg.vocab_size, cfg.n_embd)
        self.h = nn.ModuleList(Block(cfg) for _ in range(cfg.n_layers))
        self.ln_f = nn.RMSNorm(cfg.n_embd, eps=cfg.norm_eps)
        self._init_parameters_()

        # This is not a buffer, which a cast of the model would round, and DDP would broadcast in every step.
        self._rotation: Rotation | None = None
        self._rotation_table()
        self.register_load_state_dict_post_hook(Llama._after_loading)

    def _init_parameters_(self) -> None:
        """Draw the weights as GPT-2 does, with smaller ones for the projections into the residual stream."""
        std = 0.02
        residual_std = std / math.sqrt(2 * len(self.h))

        for name, p in self.named_parameters():
            if p.ndim >= 2:
                is_residual = name.endswith(("o_proj.weight", "down_proj.weight"))
                nn.init.normal_(p, std=residual_std if is_residual else std)

    def _rotation_table(self) -> Rotation:
        """Return the rotation of all positions, which is computed once on the device of the weights.

        That should happen before a compiled pass, whose kernels would compute it for each element of a query or key.
        """
        device = self.wte.weight.device
        if self._rotation is None or self._rotation.cos.device != device:
            positions = torch.arange(self.context_length, device=device)
            self._rotation = Rotation.at(positions, self.head_size, self.cfg.rope_theta)
        return self._rotation

    def _apply(self, fn: Callable[[Tensor], Tensor], recurse: bool = True) -> Self:
        """Make the rotation follow the weights. nn.Module calls this in to(), cuda() and to_empty()."""
        super()._apply(fn, recurse)
        self._rotation_table()
        return self

    def _after_loading(self, _incompatible_keys: object) -> None:
        self._rotation_table()  # With assign=True, the weights may have left the meta device.

    def _hidden_states(self, idx: Tensor, caches: list[Past] | None = None, start: int = 0) -> Tensor:
        """Return the input of the output layer, (B, T, C), for token ids (B, T) whose first position is `start`."""
        end = start + idx.shape[1]
        self._require_fit(end)

        cos, sin = self._rotation_table()
        rotation = Rotation(cos[start:end], sin[start:end])

        x = self.wte(idx)
        for i, block in enumerate(self.h):
            x = block(x, rotation, caches[i] if caches else None)
        return self.ln_f(x)

    def forward(self, idx: Tensor, targets: Tensor | None = None) -> tuple[Tensor | None, Tensor | None]:
        """Return (logits, None) without targets, and (None, loss) with them, exactly as GPT.forward does."""
        logits = F.linear(self._hidden_states(idx), self.wte.weight)
        if targets is None:
            return logits, None
        return None, F.cross_entropy(logits.flatten(0, 1), targets.flatten())

    def load_weights_(self, state: dict[str, Tensor]) -> None:
        """Load weights of this project or of transformers. Raise a RuntimeError for those of another model."""
        load_llama_weights_(self, state)
