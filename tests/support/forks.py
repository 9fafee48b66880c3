"""The rows of tests/training/test_forks.py: edits that people make to nanoGPT, and what they must be refused.

A row that is refused somewhere names the column, and the reason why no result would be right.
"""

from typing import NamedTuple

from tests.support.child_forks import EDITS_WITH_CHILDREN
from tests.support.front_files import Edit
from tests.support.user_edits import (
    after_loading,
    after_update,
    before_loading,
    before_step,
    insert_before,
    with_model,
)


class Refusal(NamedTuple):
    reason: str
    words: str  # that its line must have
    advice: tuple[Edit, ...] = ()  # the edits that carry it out, if it advises any


class Fork(NamedTuple):
    edits: list[Edit]
    keys: str = ""
    refusals: dict[str, Refusal] = {}  # noqa: RUF012
    later_keys: str = ""  # The user passes these at a resume.
    trains_like_the_original: bool = False
    scored_part: str = ""  # the entry of `stateful` whose weights an evaluation scores
    warning: str = ""  # of `evaluate`
    tolerance: float = 1e-5
    is_quick: bool = False  # CI trains and resumes these rows, and takes some of them through each other column.


def in_model(old, new):
    return ("model.py", old, new)


def model_lines(line, *statements):
    """Return an edit that puts statements in front of a line of model.py."""
    indentation = line.removesuffix(line.lstrip())
    return in_model(line, "".join(f"{indentation}{statement}\n" for statement in statements) + line)


def model_key(declaration):
    return ("config.py", "    n_heads: Count = ", f"    {declaration}\n    n_heads: Count = ")


with_batch = insert_before("            grad_accum_steps = ")

IMPORTS = in_model("import math\n", "import math\nimport torch\nimport torch.distributed as dist\n")

ATTENTION_INIT = "        self.c_attn = "
ATTENTION_CACHE = "        is_causal = not past"
BLOCK_INIT = "        self.mlp = MLP(cfg)"
MODEL_INIT = "        self._init_parameters_()"
AFTER_INIT = "        keep_unused_positions_(self)"
RETURN_LOSS = "        return None, loss"
GELU = 'F.gelu(x, approximate="tanh")'
SDPA = "F.scaled_dot_product_attention(q, k, v, dropout_p=dropout, is_causal=is_causal)"
LOGITS = "F.linear(x, self.wte.weight)"

NOT_GPT2 = Refusal("transformers would compute other logits", "only plain GPT-2 can be exported")
OTHER_LOGITS = Refusal("the original's weights were trained for another function", "other logits")
UNTRAINED = Refusal("the original has no values for the new parameters", "lacks these parameters")
ANOTHER_FUNCTION = {"export_hf": NOT_GPT2, "baseline": OTHER_LOGITS}
MORE_PARAMETERS = {"export_hf": NOT_GPT2, "baseline": UNTRAINED}
UNUSED_POSITIONS = Refusal("the original's position embeddings would be left unused", "wpe.weight")
MERGED = Refusal("only one of the original's two tensors could be used", "are one parameter in this model")
PATCHED = Refusal("the commands do not run train.py, and so lack its change", "what train.py did to the model")

NO_SCHEDULE = ("train.py", 'group["lr"] = lr * group["lr_factor"]', "pass")
COSINE = [
    NO_SCHEDULE,
    before_loading("from torch.optim.lr_scheduler import CosineAnnealingLR, LinearLR, SequentialLR"),
    before_loading(
        "stages = [LinearLR(optimizer, total_iters=5), CosineAnnealingLR(optimizer, cfg.train.n_steps - 5)]"
    ),
    before_loading("scheduler = SequentialLR(optimizer, stages, milestones=[5])"),
    after_update("scheduler.step()"),
]
SAVE_SCHEDULER = 'stateful["scheduler"] = scheduler'
REPLAY = after_loading("for _ in range(loop.step): scheduler.step()")

# CONTRIBUTING.md shows these lines.
HOLDING_AVERAGE = '''\
@contextlib.contextmanager
def holding_average(gpt, ema, world):
    """Give the model the mean of the workers' moving averages inside the block."""
    own_values = [p.detach().clone() for p in gpt.parameters()]
    for p, average in zip(gpt.parameters(), ema.parameters()):
        p.detach().copy_(world.mean(average.detach()))
    yield
    for p, values in zip(gpt.parameters(), own_values):
        p.detach().copy_(values)
'''
MOVING_AVERAGE = [
    ("train.py", "import math\n", "import contextlib\nimport math\n"),
    (
        "train.py",
        "import torch\n",
        "import torch\nfrom torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn\n",
    ),
    ("train.py", "def estimate_loss(", f"{HOLDING_AVERAGE}\n\ndef estimate_loss("),
    before_loading('stateful["ema"] = ema = AveragedModel(gpt, multi_avg_fn=get_ema_multi_avg_fn(0.99))'),
    after_loading("if ema.n_averaged == 0:\n            ema.update_parameters(gpt)"),
    insert_before("            optimizer.zero_grad()")("ema.update_parameters(gpt)"),
    ("train.py", "evaluate(run, loop, model, dataset, autocast)", "evaluate(run, loop, model, dataset, autocast, ema)"),
    ("train.py", "autocast: Autocast) -> None:", "autocast: Autocast, ema) -> None:"),
    (
        "train.py",
        "consensus_distance), autocast:",
        "consensus_distance), autocast, holding_average(model.module, ema, run.world):",
    ),
]

FORKS = {
    # The model
    "soft cap behind a key": Fork(
        [
            model_key('softcap: float = key(0.0, "Bound of the logits.")'),
            model_lines(
                "        if targets is None:",
                "if self.cfg.softcap: logits = self.cfg.softcap * torch.tanh(logits / self.cfg.softcap)",
            ),
        ],
        "model.softcap=2.0",
        {"export_hf": NOT_GPT2},
        is_quick=True,
    ),
    "squared ReLU": Fork([in_model(GELU, "F.relu(x).square()")], refusals=ANOTHER_FUNCTION, is_quick=True),
    "gain of the MLP": Fork(
        [
            model_lines(BLOCK_INIT, "self.gain = nn.Parameter(torch.full((), 0.5))"),
            in_model("x + self.mlp(", "x + self.gain * self.mlp("),
        ],
        refusals=MORE_PARAMETERS,
        is_quick=True,
    ),
    "nanoGPT's mask, head and last logits": Fork(
        [
            model_lines(ATTENTION_INIT, 'self.register_buffer("bias", torch.ones(1, 1, 16, 16).tril())'),
            model_lines(
                "        dropout = self.dropout if",
                "mask = self.bias[:, :, k.shape[2] - T : k.shape[2], : k.shape[2]]",
                "scores = (q @ k.mT / math.sqrt(k.shape[-1])).masked_fill(mask == 0, -math.inf)",
            ),
            in_model(SDPA, "scores.softmax(dim=-1) @ v"),
            model_lines(
                AFTER_INIT,
                "self.lm_head = nn.Linear(cfg.n_embd, cfg.vocab_size, bias=False)",
                "self.lm_head.weight = self.wte.weight",
            ),
            in_model(LOGITS, "self.lm_head(x if targets is not None else x[:, -1:])"),
            in_model(RETURN_LOSS, "        return logits, loss"),
        ],
        trains_like_the_original=True,
        warning="no logits for all positions",
        is_quick=True,
    ),
    "rotary positions": Fork(
        [
            in_model("        self.wpe = nn.Embedding(context_length, cfg.n_embd)\n", ""),
            in_model(" + self.wpe.weight[start:end]", ""),
            model_lines(
                ATTENTION_INIT,
                "angles = torch.arange(16)[:, None] / 100 ** torch.linspace(0, 1, cfg.n_embd // cfg.n_heads // 2)",
                'self.register_buffer("angles", angles.repeat(1, 2), persistent=False)',
            ),
            model_lines(
                ATTENTION_CACHE,
                "swap = lambda z: torch.cat([-z.chunk(2, -1)[1], z.chunk(2, -1)[0]], -1)",
                "q, k = (z * self.angles[:T].cos() + swap(z) * self.angles[:T].sin() for z in (q, k))",
            ),
        ],
        refusals={"export_hf": NOT_GPT2} | dict.fromkeys(["branch", "fine-tuning", "baseline"], UNUSED_POSITIONS),
    ),
    "QK-norm": Fork(
        [model_lines(ATTENTION_CACHE, "q, k = (F.rms_norm(z, z.shape[-1:]) for z in (q, k))")],
        refusals=ANOTHER_FUNCTION,
    ),
    "untied head that starts at zero": Fork(
        [
            model_lines(
                AFTER_INIT,
                "self.lm_head = nn.Linear(cfg.n_embd, cfg.vocab_size, bias=False)",
                "nn.init.zeros_(self.lm_head.weight)",
            ),
            in_model(LOGITS, "self.lm_head(x)"),
        ],
        refusals=MORE_PARAMETERS,
    ),
    "experts, balanced over all workers": Fork(
        [
            model_lines(BLOCK_INIT, "self.expert = MLP(cfg)", "self.router = nn.Linear(cfg.n_embd, 1)"),
            model_lines(
                "        return x + self.mlp(",
                "gate = self.router(x).sigmoid()",
                "self.load = gate.detach().mean()",
                "if dist.is_initialized(): dist.all_reduce(self.load)",
                "x = x + gate * self.expert(self.ln_2(x))",
            ),
        ],
        refusals=MORE_PARAMETERS,
    ),
    "multi-token prediction": Fork(
        [
            model_lines(
                RETURN_LOSS,
                "loss = loss + 0.3 * F.cross_entropy(logits[:, :-1].flatten(0, 1), targets[:, 1:].flatten())",
            )
        ],
        is_quick=True,
    ),
    "z-loss in training": Fork(
        [model_lines(RETURN_LOSS, "if self.training: loss = loss + 0.01 * logits.logsumexp(-1).square().mean()")]
    ),
    "growing window in a buffer": Fork(
        [
            model_lines(ATTENTION_INIT, 'self.register_buffer("window", torch.tensor(2))'),
            in_model("is_causal=is_causal", "attn_mask=torch.ones(T, T).tril().triu(1 - int(self.window)) > 0"),
            after_update("for block in gpt.h: block.attn.window.fill_(2 + loop.step // 2)"),
        ],
        refusals=ANOTHER_FUNCTION,
    ),
    "shortcut from the embedding": Fork(
        [
            model_lines(MODEL_INIT, "self.shortcuts = nn.Parameter(torch.full((cfg.n_layers,), 0.5))"),
            model_lines("        for i, block in", "x0 = x"),
            in_model("x = block(x, ", "x = block(x + self.shortcuts[i] * x0, "),
        ],
        refusals=MORE_PARAMETERS,
    ),
    "LoRA on frozen weights": Fork(
        [
            model_lines(
                AFTER_INIT,
                "for block in self.h:",
                "    layer = block.attn.c_attn.requires_grad_(False)",
                "    layer.down = nn.Parameter(torch.randn(cfg.n_embd, 2))",
                "    layer.up = nn.Parameter(torch.zeros(2, 3 * cfg.n_embd))",
            ),
            in_model("self.c_attn(x).view", "(self.c_attn(x) + x @ self.c_attn.down @ self.c_attn.up).view"),
        ],
        refusals=MORE_PARAMETERS,
    ),
    "activation checkpointing, turned on later": Fork(
        [
            model_key('recompute: bool = key(False, "Recompute the activations.", identifies_run=False)'),
            in_model(
                "import torch.nn.functional as F\n", "import torch.nn.functional as F\nimport torch.utils.checkpoint\n"
            ),
            model_lines(
                "            x = block(x, ",
                "if self.cfg.recompute and self.training:",
                "    x = torch.utils.checkpoint.checkpoint(block, x, use_reentrant=False)",
                "    continue",
            ),
        ],
        later_keys="model.recompute=true",
        trains_like_the_original=True,
        is_quick=True,
    ),
    "table of sines, all in bfloat16": Fork(
        [
            model_lines(
                MODEL_INIT,
                "angles = torch.arange(context_length)[:, None] / 100 ** torch.linspace(0, 1, cfg.n_embd)",
                'self.register_buffer("sines", angles.sin() / 10, persistent=False)',
            ),
            in_model("x = self.wte(idx) + ", "x = self.wte(idx) + self.sines[start:end] + "),
            with_model("gpt.bfloat16()"),
        ],
        refusals=ANOTHER_FUNCTION,
        tolerance=1e-2,
    ),
    "layer that train.py replaces": Fork(
        [with_model("gpt.h[0].mlp.forward = lambda x, mlp=gpt.h[0].mlp: mlp.c_proj(mlp.c_fc(x).relu())")],
        refusals=dict.fromkeys(
            ["evaluate", "sample", "export_hf"], PATCHED._replace(advice=(in_model(GELU, "x.relu()"),))
        ),
    ),
    "shared layers": Fork(
        [model_lines(BLOCK_INIT, "self.ln_2 = self.ln_1")],
        refusals=dict.fromkeys(["branch", "fine-tuning", "baseline"], MERGED),
    ),
    # The optimizer and its schedule
    "Muon beside AdamW": Fork(
        [
            before_loading('stateful["muon"] = muon = mine.split_off_muon_(gpt, optimizer)'),
            after_update("mine.step_muon_(muon, loop.step)"),
        ]
    ),
    "saved cosine": Fork(
        [*COSINE, before_loading(SAVE_SCHEDULER)],
        refusals={
            "longer resume": Refusal(
                "the scheduler would get its old length back",
                "T_max = 9 in place of 5",
                advice=(("train.py", SAVE_SCHEDULER, "pass"), REPLAY),
            )
        },
        is_quick=True,
    ),
    "replayed cosine": Fork([*COSINE, REPLAY]),
    "peak rate from the groups": Fork(
        [
            after_loading('peaks = [group["lr"] for group in optimizer.param_groups]'),
            NO_SCHEDULE,
            before_step('for group, peak in zip(optimizer.param_groups, peaks): group["lr"] = peak / (1 + loop.step)'),
        ]
    ),
    # The loop
    "moving average": Fork(MOVING_AVERAGE, scored_part="ema"),
    "pull toward the initial weights": Fork(
        [
            before_loading("anchors = [p.detach().clone() for p in gpt.parameters()]"),
            after_update("torch._foreach_lerp_([p.detach() for p in gpt.parameters()], anchors, 0.1)"),
        ],
        is_quick=True,
    ),
    "samples in each evaluation": Fork(
        [insert_before("        model.train()")("list(model.module.generate(torch.tensor([[1, 2]]), 5))")],
        "model.dropout=0.1",
        trains_like_the_original=True,
        is_quick=True,
    ),
    "batch with more rows": Fork(
        [
            with_batch("x, y = (z.repeat(2 + world.rank, 1) for z in (x, y))"),
        ],
        "train.grad_norm_clip=0 train.optim.eps=0.1",  # Otherwise the size of the gradient would not matter.
        trains_like_the_original=True,
        is_quick=True,
    ),
    "rows chosen by random and NumPy": Fork(
        [
            before_loading("import random, numpy as np"),
            before_loading("random.seed(world.rank), np.random.seed(world.rank)"),
            with_batch("rows = [random.randrange(len(x)), *np.random.randint(len(x), size=len(x) - 1).tolist()]"),
            with_batch("x, y = x[rows], y[rows]"),
            insert_before("        model.train()")('__import__("numpy").random.rand(), __import__("random").random()'),
        ],
        is_quick=True,
    ),
    "batches that each rank skips": Fork([with_batch("if x[0, :2].sum() % 3 == 0: continue")], is_quick=True),
    "two batches per step": Fork(
        [with_batch("x, y = map(torch.cat, zip((x, y), loop.next_batch()))")], "train.sampling=epochs"
    ),
    # More edits of the model
    "auxiliary output of the blocks": Fork(
        [
            in_model("return self.ln_f(x)", "return self.ln_f(x), x.square().mean()"),
            in_model("x = self._hidden_states(idx)", "x, penalty = self._hidden_states(idx)"),
            in_model(RETURN_LOSS, f"{RETURN_LOSS} + penalty if self.training else loss"),
        ],
        is_quick=True,
    ),
    "key that is a tuple": Fork(
        [model_key('windows: tuple[int, ...] = key((4, 16), "Windows of the layers.")')], trains_like_the_original=True
    ),
    # Batches from child processes
    **{name: Fork(edits, trains_like_the_original=True) for name, edits in EDITS_WITH_CHILDREN.items()},
}

# It evaluates before it saves, as CONTRIBUTING.md advises for a state that depends on an evaluation.
_SAVE = "            if loop.checkpoint_is_due:\n                loop.save()"
PLATEAU = [
    NO_SCHEDULE,
    before_loading("from torch.optim.lr_scheduler import ReduceLROnPlateau"),
    before_loading('stateful["plateau"] = plateau = ReduceLROnPlateau(optimizer, patience=0, threshold=0.9)'),
    ("train.py", _SAVE, "            pass"),
    insert_before("            if loop.is_over:")(f'    plateau.step(log.last["val_loss"])\n{_SAVE}'),
]

# tests/files/setup_code/ holds a run of this program.
STORED_FORK = [
    IMPORTS,
    model_lines(ATTENTION_INIT, 'self.register_buffer("window", torch.tensor(4))'),
    in_model("is_causal=is_causal", "attn_mask=torch.ones(T, T).tril().triu(1 - int(self.window)) > 0"),
    NO_SCHEDULE,
    before_loading("floor = cfg.train.lr_schedule.eta_min / peak_lr"),
    before_loading('stateful["scheduler"] = scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, floor, 8)'),
    after_update("scheduler.step()"),
    *FORKS["pull toward the initial weights"].edits,
]

# tests/files/extra_batches/ holds a run of this one.
STORED_SKIPPING = [
    with_batch("if loop.step == 2 and world.rank == 1: x, y = loop.next_batch()"),
    *FORKS["rows chosen by random and NumPy"].edits,
    *FORKS["pull toward the initial weights"].edits,
]
