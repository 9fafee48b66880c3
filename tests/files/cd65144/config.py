"""Schema of the TOML configuration: every key with its type, bounds, default and description.

`load_config` checks everything that does not depend on the machine or the number of workers. Parsing and error
reporting are in decent/settings/. scripts/print_configuration.py generates docs/configuration.md from this file.
"""

import math
import os
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal, NamedTuple, Self, cast, get_args

import tomli_w
from pydantic import (
    AfterValidator,
    BaseModel,
    ConfigDict,
    Field,
    ValidationError,
    ValidationInfo,
    WrapValidator,
    model_validator,
)

from decent.settings import batch_sizes, config_file
from decent.topology import TOPOLOGIES

CommDtype = Literal["float32", "bfloat16", "int8", "int4", "int1", "auto"]

Sampling = Literal["random", "epochs"]


class OptimizerFacts(NamedTuple):
    """An entry of OPTIMIZERS. The constructor receives lr, and every key of [train.optim] that it has a parameter for.

    Attributes:
        kind: The module and class. A leading dot stands for optim/.
        betas: The default of train.optim.betas.
        shares_from: Gossip averages the momentum if train.optim.mean_of is at least this: 1 is always, inf is never.
        n_states: The number of state tensors for a hidden weight matrix, and for any other parameter.
        hidden: Whether the hidden weight matrices form a parameter group of their own, with group["hidden"] = True.
        shares_signs: Whether the momentum is also averaged under int1, which sends only its signs.
    """

    kind: str
    betas: tuple[float, float]
    shares_from: float
    n_states: tuple[int, int]
    hidden: bool = False
    shares_signs: bool = True


OPTIMIZERS = {
    "accumadamw": OptimizerFacts(".accum_adamw.AccumAdamW", (0.9, 0.98), shares_from=2, n_states=(3, 3)),
    "adamw": OptimizerFacts("torch.optim.AdamW", (0.9, 0.95), shares_from=math.inf, n_states=(2, 2)),
    "muon": OptimizerFacts(".muon.Muon", (0.9, 0.95), shares_from=1, n_states=(1, 2), hidden=True, shares_signs=False),
}


class BackendFacts(NamedTuple):
    """An entry of BACKENDS. What a backend can do follows from this entry, never from its name.

    Attributes:
        comm_dtypes: The supported values of train.comm_dtype, from the widest to the narrowest. Unless "auto" is
            among them, it stands for the narrowest.
        keys: The keys of [train] that belong to this backend. Backends that do not list them refuse them.
        gossips: Whether it uses train.topology, and averages the momentum of optimizers that need it.
        replicas_are_equal: Whether all workers have identical parameters and optimizer state after every step.
    """

    comm_dtypes: tuple[str, ...]
    keys: tuple[str, ...] = ()
    gossips: bool = False
    replicas_are_equal: bool = False


# `data_parallel` in train.py builds the wrapper of each backend.
BACKENDS: dict[str, BackendFacts] = {
    "decentdp": BackendFacts(get_args(CommDtype), keys=("gossip_every", "island_size"), gossips=True),
    "pytorchddp": BackendFacts(("float32", "bfloat16"), replicas_are_equal=True),
    "diloco": BackendFacts(("float32", "int8"), keys=("outer_every", "outer_lr", "outer_momentum")),
}

# Datasets with their own tokenizer set the default of model.vocab_size.
_VOCAB_SIZES = {"sotu-4096": 4096}

# Weights & Biases refuses project names that break these limits.
_WANDB_FORBIDDEN_CHARS = "/\\#?%:"
_WANDB_MAX_CHARS = 128

if TYPE_CHECKING:  # A type checker cannot evaluate a Literal that is built from a table.
    Backend = str
    OptimizerName = str
    TopologyName = str
else:
    Backend = Literal[*BACKENDS]
    OptimizerName = Literal[*OPTIMIZERS]
    TopologyName = Literal[*TOPOLOGIES]


def _should_be(expected: str) -> WrapValidator:
    """Return a validator that gives one error for a union type, where Pydantic gives one for each member."""

    def validate(value: object, validate_union: Callable[[object], object]) -> object:
        try:
            return validate_union(value)
        except ValidationError:
            raise ValueError(f"should be {expected}") from None

    return WrapValidator(validate)


def _require_directory_name(name: str) -> str:
    if not re.fullmatch(r"\w[\w.-]*", name):  # This excludes ".." and "/".
        raise ValueError("should be a directory name of letters, digits and . _ - (log_dir and data_dir take any path)")
    return name


def _expand_home(path: str) -> str:
    """Return the path with a leading ~ expanded, as a shell would. Environment variables are refused."""
    expanded = os.path.expanduser(path)
    if expanded.startswith("~"):
        home = expanded.split("/")[0]
        raise ValueError(f"{home} is not the home directory of a user: write ./{home} for a directory of that name")
    if variable := re.search(r"\$(\w+|{\w+})", path):
        raise ValueError(f"{variable[0]} is not expanded here: write the full path, or let the shell expand it")
    return expanded


Count = Annotated[int, Field(ge=1)]
Length = Annotated[int, Field(ge=1, le=10**18)]
Number = Annotated[int, Field(ge=0)]
Positive = Annotated[float, Field(gt=0, allow_inf_nan=False)]
NonNegative = Annotated[float, Field(ge=0, allow_inf_nan=False)]
Timeout = Annotated[float, Field(gt=0, le=1e6)]
Fraction = Annotated[float, Field(ge=0, lt=1)]
Beta2 = Annotated[float, Field(gt=0, lt=1)]  # At 0, Adam would divide by the newest gradient alone, which may be tiny.
Seed = Annotated[int, Field(ge=0, lt=2**63)]
VocabSize = Annotated[int, Field(ge=1, le=2**16)]  # Tokens are stored as uint16.
Name = Annotated[str, AfterValidator(_require_directory_name)]
PathText = Annotated[str, AfterValidator(_expand_home)]
GossipEvery = Annotated[Count | Literal["auto"], _should_be('a positive integer or "auto"')]
IslandSize = Annotated[Count | Literal["node"], _should_be('a positive integer or "node"')]
Shares = Annotated[
    Literal["equal", "auto"] | Annotated[list[Positive], Field(min_length=1)],
    _should_be('"equal", "auto", or a list of positive numbers such as [3,1]'),
]


def key(default: object, description: str) -> Any:
    """Return the field of a key, with its description for docs/configuration.md."""
    return Field(default=default, description=description)


class Section(BaseModel):
    """A TOML table. It is immutable, refuses unknown keys, and does not convert types: "5" is not 5."""

    model_config = ConfigDict(frozen=True, extra="forbid", strict=True)

    @classmethod
    def read(cls, path: Path) -> Self:
        """Return the validated contents of a TOML file."""
        return config_file.validate(cls, config_file.read_toml(path), path)

    def _find_conflicts(self) -> Iterator[str]:
        """Yield a message for each combination of valid values that does not work, with an override that does."""
        yield from ()

    @model_validator(mode="before")
    @classmethod
    def _accept_integral_floats(cls, table: object) -> object:
        """Convert 16.0 to 16, because hyperparameter sweeps write integers that way."""
        if not isinstance(table, dict):
            return table
        values = cast(dict[str, object], table)
        return {name: int(x) if isinstance(x, float) and x.is_integer() else x for name, x in values.items()}

    @model_validator(mode="after")
    def _report_conflicts(self, info: ValidationInfo) -> Self:
        conflicts = list(self._find_conflicts())
        if isinstance(info.context, config_file.Conflicts):
            info.context.extend(conflicts)
        elif conflicts:
            raise ValueError("; ".join(conflicts))
        return self


class LogConfig(Section):
    wandb_log: bool = key(True, "Log to Weights & Biases. `WANDB_MODE=offline` is supported.")
    wandb_project: str = key("gpt2-owt", "Weights & Biases project. `WANDB_PROJECT` takes precedence over the default.")
    interval: Count | None = key(None, "Steps between progress lines in the log. Unset: about one line per minute.")
    eval_interval: Count = key(1000, "Steps between evaluations.")
    eval_steps: Count = key(200, "Global batches per evaluation, for each of the training and validation splits.")
    eval_full: bool = key(False, "Compute the validation loss on the whole split, regardless of `eval_steps`.")
    checkpoint_interval: Count | None = key(
        None,
        "Steps between checkpoints. Unset: `eval_interval`. After half an hour without a checkpoint, an extra one is "
        "written.",
    )
    keep_checkpoints: Count = key(
        2,
        "Number of most recent checkpoints to keep. Extra ones, from the timer or a signal, never displace these, and "
        "neither do those of an exploded loss.",
    )
    keep_interval: Count | None = key(
        None, "Steps between checkpoints that are kept for good, in addition to `keep_checkpoints`. Unset: none are."
    )
    run_name: Name | None = key(None, "Name of the run directory. Unset: the SLURM job ID, or else a timestamp.")

    def _find_conflicts(self) -> Iterator[str]:
        project = self.wandb_project
        is_invalid = len(project) > _WANDB_MAX_CHARS or any(char in project for char in _WANDB_FORBIDDEN_CHARS)
        if self.wandb_log and is_invalid:
            yield (
                f"log.wandb_project = {config_file.quote(project)} is not a valid Weights & Biases project name: "
                f"use at most {_WANDB_MAX_CHARS} characters and none of {' '.join(_WANDB_FORBIDDEN_CHARS)}, "
                "as in log.wandb_project=gpt2 (WANDB_ENTITY selects the user or team)"
            )


class OptimConfig(Section):
    name: OptimizerName = key("accumadamw", "Optimizer. `muon` is Muon for hidden matrices and AdamW for the rest.")
    betas: tuple[Fraction, Beta2] = Field(
        default_factory=lambda optim: OPTIMIZERS[optim["name"]].betas,
        strict=False,  # TOML has lists, but no tuples.
        description="Decay rates of Adam's first and second moments. Default: "
        + ", ".join(f"`{list(facts.betas)}` for `{name}`" for name, facts in OPTIMIZERS.items())
        + ".",
    )
    momentum: Fraction = key(0.95, "`muon` only: momentum of the hidden matrices.")
    eps: Positive = key(1e-8, "Adam's epsilon, added to the square root of the second moment.")
    weight_decay: NonNegative = key(0.1, "Decoupled weight decay of parameters with two or more dimensions.")
    accum_steps: Count = key(
        8,
        "`accumadamw` only: steps between updates of the moments. Try half the number of workers. This is not "
        "gradient accumulation: see `train.micro_batch_size` for that.",
    )
    mean_of: Count = key(
        1,
        "`accumadamw` only: above 1, gossip workers average their momentum, and the gradient noise in the second "
        "moment is divided by this number. Try 8 for 4 workers and 16 for 16 workers, with `accum_steps = 1` and "
        "`nesterov = true`.",
    )
    nesterov: bool = key(False, "`accumadamw` only: use Nesterov momentum.")
    embedding_lr_factor: Positive = key(1.0, "Learning rate multiplier of the token embedding (and tied output layer).")
    embedding_beta2: Beta2 | None = key(None, "Second-moment decay rate of the token embedding. Unset: `betas[1]`.")

    @property
    def facts(self) -> OptimizerFacts:
        return OPTIMIZERS[self.name]


class LRSchedule(Section):
    name: Literal["cosine", "constant", "wsd"] = key(
        "cosine",
        "What follows the linear warmup. `cosine` decays to `eta_min`, and `constant` stays at `lr`. `wsd` (warmup, "
        "stable, decay) stays at `lr`, and decays linearly to `eta_min` in the last `decay_steps`.",
    )
    lr: NonNegative = key(6e-4, "Peak learning rate, reached at the end of the warmup.")
    warmup_steps: Number = key(2000, "Warmup steps. Must be less than `train.n_steps`.")
    decay_steps: Count | None = key(None, "`wsd` only: steps of the final decay. Unset: a fifth of `train.n_steps`.")
    eta_min: NonNegative = key(6e-5, "Learning rate of the last step. Must not exceed `lr`. `constant` ignores it.")

    def _find_conflicts(self) -> Iterator[str]:
        if self.decay_steps and self.name != "wsd":
            yield (
                f'train.lr_schedule.decay_steps = {self.decay_steps} applies to the schedule "wsd", not "{self.name}": '
                "remove it, or pass train.lr_schedule.name=wsd"
            )
        if self.eta_min > self.lr and self.name != "constant":
            yield (
                f"train.lr_schedule.eta_min = {self.eta_min} must not exceed train.lr_schedule.lr = {self.lr}: "
                f"lower it, as in train.lr_schedule.eta_min={self.lr / 10:g}"
            )


class TrainConfig(Section):
    backend: Backend = key(
        "decentdp",
        "Data-parallel method: gossip (`decentdp`), PyTorch DDP (`pytorchddp`) or DiLoCo (`diloco`).",
    )
    n_steps: Length = key(600_000, "Total number of optimizer steps.")
    max_tokens: Length | None = key(
        None,
        "Length of the run in tokens, such as `1e10`. It replaces `n_steps` by the number of whole steps that fit. On "
        "the command line, the later of the two keys applies.",
    )
    global_batch_size: Count = key(
        480,
        "Sequences per step, summed over all workers. With equal `shares`, the number of workers must divide it, "
        "except in elastic runs.",
    )
    micro_batch_size: Count | None = key(
        None,
        "Maximum sequences per forward and backward pass. Larger local batches use gradient accumulation. Unset: as "
        "many as fit in GPU memory, or without CUDA as many as need about 3 GB.",
    )
    context_length: Count = key(1024, "Tokens per sequence.")
    shares: Shares = key(
        "equal",
        'Per-worker batch sizes, for heterogeneous hardware. `"auto"` splits the global batch in proportion to '
        "measured throughput. A list such as `[3,1]` gives the proportions, one per node or one per worker.",
    )
    sampling: Sampling = key(
        "random",
        '`"random"` draws sequences with replacement, as nanoGPT does. `"epochs"` reads every sequence once per epoch, '
        "shuffled. A resumed run keeps the sampling with which it began.",
    )
    seed: Seed = key(42, "Random seed for initialization, batches and dropout.")
    grad_norm_clip: NonNegative = key(1.0, "Maximum global norm of each worker's gradient. 0 disables clipping.")
    device: Literal["auto", "cpu", "cuda", "mps"] = key(
        "auto", '`"auto"` is CUDA if there is a GPU, and otherwise the CPU. `"mps"` (Apple silicon) is for one worker.'
    )
    compile: bool = key(True, "Compile the model with `torch.compile`. On a CPU, this needs a C++ compiler.")
    amp: bool = key(True, "Mixed precision: bfloat16 if native, otherwise float16 on GPUs and float32 on CPUs.")
    comm_dtype: CommDtype = key(
        "float32",
        'Data type for communication. `"int1"` sends one sign per parameter, with error feedback; `"auto"` chooses '
        "between int8 and int1 from the measured link. `decentdp` supports all values, but only float32 with the "
        "`complete` topology. `pytorchddp` supports float32 and bfloat16 (sent as float16 on CPUs), and `diloco` "
        'float32 and int8. With these two, `"auto"` is the narrower type.',
    )
    transport: Literal["nccl", "host"] = key(
        "nccl",
        'How GPUs communicate. `"nccl"` uses NCCL throughout. `"host"` uses NCCL inside a node, and gloo through host '
        "memory between nodes.",
    )
    silence_limit_s: Timeout | None = key(
        None,
        "Seconds for which a node may be unreachable before the others give it up. Unset: 15 in elastic runs and SLURM "
        "jobs, which can go on without it or be requeued, and otherwise 180. Keep it below half of `timeout_s`.",
    )
    timeout_s: Timeout = key(600.0, "Seconds that a worker waits for another worker before it exits with an error.")
    stop_on_nan: bool = key(True, "Stop the run if the loss is NaN or infinite. Existing checkpoints are kept.")
    profile: Number = key(0, "Number of steps to profile, starting at the tenth. Each worker writes a trace. 0 is off.")

    # Gossip
    topology: TopologyName | None = key(
        None,
        "Which workers average their parameters in each step. Unset: `alternating-exp-ring` on an even number of "
        "nodes, otherwise `exp` (or `ring`, if `shares` are unequal and the number of islands is not a power of two).",
    )
    gossip_every: GossipEvery = key(
        1,
        "Number of fragments, k, into which the parameters are split. Workers still communicate in every step, and "
        'send 1/k of the parameters each time. `"auto"` picks the smallest k at which communication fully overlaps '
        "with compute.",
    )
    island_size: IslandSize = key(
        1,
        "Workers per island. An island all-reduces its gradients in every step, and gossips with other islands as one "
        'unit. `"node"` makes each node an island; if the nodes differ in size, it is the greatest common divisor of '
        "their sizes.",
    )
    average_moments_every: Number = key(
        8,
        "Steps within which all of the momentum is averaged with each peer, unless the parameters take longer. "
        "Applies to `muon` (except with int1), and to `accumadamw` with `mean_of` above 1. 0 disables it.",
    )

    # DiLoCo
    outer_every: Count = key(30, "Local steps between outer steps.")
    outer_lr: Positive = key(0.7, "Learning rate of the outer step, which applies the workers' mean parameter change.")
    outer_momentum: Fraction = key(0.5, "Nesterov momentum of the outer step.")

    optim: OptimConfig = OptimConfig()
    lr_schedule: LRSchedule = LRSchedule()

    @property
    def backend_facts(self) -> BackendFacts:
        return BACKENDS[self.backend]

    @property
    def tokens_per_step(self) -> int:
        return self.global_batch_size * self.context_length

    @property
    def backend_comm_dtype(self) -> str:
        """Return comm_dtype as the backend takes it. If it cannot choose by itself, "auto" is its narrowest type."""
        comm_dtypes = self.backend_facts.comm_dtypes
        if self.comm_dtype == "auto" and "auto" not in comm_dtypes:
            return comm_dtypes[-1]
        return self.comm_dtype

    @property
    def averages_moments(self) -> bool:
        """Return whether workers average their optimizers' momentum as well as their parameters."""
        optimizer_needs_it = self.optim.mean_of >= self.optim.facts.shares_from
        return self.backend_facts.gossips and optimizer_needs_it and self.average_moments_every > 0

    def workers_per_island(self, local_world_size: int) -> int:
        return local_world_size if self.island_size == "node" else self.island_size

    def rows_per_pass(self, n_rows: int, most: int | None = None) -> int:
        """Return the micro-batch size for a local batch of n_rows sequences: at most `most`, or micro_batch_size."""
        return batch_sizes.choose_micro_batch_size(n_rows, limit=most or self.micro_batch_size)

    def n_micro_batches(self, world_size: int) -> int:
        """Return the gradient accumulation steps with equal local batches, unless GPU memory decides them."""
        batch_size = batch_sizes.local_batch_size(self.global_batch_size, world_size)
        return batch_sizes.count_accumulation_steps(batch_size, self.rows_per_pass(batch_size))

    def find_length_conflicts(self) -> Iterator[str]:
        """Yield a message for each key that does not fit into n_steps, with an override that does."""
        n_steps = self.n_steps
        warmup_steps = self.lr_schedule.warmup_steps
        decay_steps = self.lr_schedule.decay_steps or 0

        if warmup_steps >= n_steps:
            yield (
                f"train.lr_schedule.warmup_steps = {warmup_steps} must be below train.n_steps = {n_steps}: "
                f"lower it, as in train.lr_schedule.warmup_steps={n_steps // 10}"
            )
        elif warmup_steps + decay_steps > n_steps:
            yield (
                f"train.lr_schedule.decay_steps = {decay_steps} and the warmup of {warmup_steps} steps exceed "
                f"train.n_steps = {n_steps}: use at most train.lr_schedule.decay_steps={n_steps - warmup_steps}"
            )

        for name in self.backend_facts.keys:
            value = getattr(self, name)
            is_interval = name.endswith("_every") and isinstance(value, int)
            if is_interval and value > n_steps:
                yield (
                    f"train.{name} = {value} exceeds train.n_steps = {n_steps}, so some parameters would "
                    f"never be exchanged: use at most train.{name}={n_steps}"
                )

    def _find_conflicts(self) -> Iterator[str]:
        # With max_tokens, the number of steps also depends on init_from and on the checkpoint, so the run checks it.
        if self.max_tokens is None:
            yield from self.find_length_conflicts()

        yield from self._find_backend_key_conflicts()

        comm_dtypes = self.backend_facts.comm_dtypes
        if self.backend_comm_dtype not in comm_dtypes:
            yield (
                f'train.comm_dtype = "{self.comm_dtype}" is not supported by backend "{self.backend}": '
                f"use {' or '.join(comm_dtypes)}, as in train.comm_dtype={comm_dtypes[-1]}"
            )
        elif self.backend_facts.gossips and self.topology == "complete" and self.comm_dtype != "float32":
            yield (
                f'train.comm_dtype = "{self.comm_dtype}" is not supported with train.topology = "complete": '
                "pass train.comm_dtype=float32, or use the exp or ring topology"
            )

    def _find_backend_key_conflicts(self) -> Iterator[str]:
        for name, field in type(self).model_fields.items():
            value = getattr(self, name)
            backends = [f'"{backend}"' for backend, facts in BACKENDS.items() if name in facts.keys]

            is_foreign = bool(backends) and name not in self.backend_facts.keys
            if is_foreign and value != field.default:
                yield (
                    f'train.{name} = {value!r} applies to backend {" or ".join(backends)}, not "{self.backend}": '
                    f"remove it, or pass train.{name}=None"
                )


class ModelConfig(Section):
    n_layers: Count = key(12, "Number of transformer blocks.")
    n_heads: Count = key(12, "Attention heads per block. Must divide `n_embd`.")
    n_embd: Count = key(768, "Embedding dimension.")
    dropout: Fraction = key(0.0, "Dropout probability during training.")
    vocab_size: VocabSize = key(
        50304,
        "Vocabulary size, at least that of the dataset's tokenizer (50257 for GPT-2's). For the `sotu-4096` dataset, "
        "the default is 4096.",
    )
    bias: bool = key(False, "Use biases in linear layers and layer norms.")

    def n_parameters(self, context_length: int) -> int:
        """Return the number of parameters of `model.GPT`, including position embeddings, without building it."""

        def linear(n_in: int, n_out: int) -> int:
            return n_in * n_out + (n_out if self.bias else 0)

        C = self.n_embd
        layer_norm = 2 * C if self.bias else C
        attention = linear(C, 3 * C) + linear(C, C)
        mlp = linear(C, 4 * C) + linear(4 * C, C)
        embeddings = (self.vocab_size + context_length) * C
        return embeddings + self.n_layers * (2 * layer_norm + attention + mlp) + layer_norm

    def _find_conflicts(self) -> Iterator[str]:
        if self.n_embd % self.n_heads:
            n_heads = math.gcd(self.n_embd, self.n_heads)
            yield (
                f"model.n_embd = {self.n_embd} is not divisible by model.n_heads = {self.n_heads}: "
                f"change one of them, as in model.n_heads={n_heads}"
            )


class Config(Section):
    log_dir: PathText = key("./log", "Parent of the run directories, on a shared file system or node-local storage.")
    dataset: Name = key("openwebtext", "Name of a directory in `data/`: `openwebtext`, `sotu`, or your own dataset.")
    data_dir: PathText = Field(
        default_factory=lambda config: f"./data/{config['dataset']}",
        description="Directory that contains `train.bin` and `val.bin`, or [token shards](data.md#token-shards). "
        "Default: `./data/<dataset>`.",
    )
    in_memory: bool = key(True, "Preload the dataset into the page cache, once per node.")
    checkpoint: PathText = key(
        "",
        "Checkpoint or run directory to resume from. Empty: this run's own checkpoint, if there is one.",
    )
    init_from: PathText = key(
        "",
        "Model to fine-tune: a run directory, a `best_model.pth`, nanoGPT's `ckpt.pt`, a Hugging Face model "
        "directory, or a model name on the Hugging Face Hub. This run's own checkpoint takes precedence.",
    )
    log: LogConfig = LogConfig()
    train: TrainConfig = TrainConfig()
    model: ModelConfig = ModelConfig()

    def evaluates_after(self, done: int) -> bool:
        """Return whether an evaluation is due after `done` steps."""
        return done % self.log.eval_interval == 0 or done == self.train.n_steps

    def saves_after(self, done: int) -> bool:
        """Return whether a regular checkpoint is due after `done` steps."""
        interval = self.log.checkpoint_interval or self.log.eval_interval
        return done % interval == 0 or done == self.train.n_steps or self.keeps_for_good(done)

    def keeps_for_good(self, done: int) -> bool:
        """Return whether the checkpoint after `done` steps must never be removed."""
        return self.log.keep_interval is not None and done % self.log.keep_interval == 0

    def with_train_keys(self, **values: object) -> Self:
        """Return a copy with other values in [train]. They are not validated."""
        return self.model_copy(update={"train": self.train.model_copy(update=values)})

    def with_length_in_steps(self, steps_done: int = 0, tokens_done: int = 0) -> Self:
        """Return a copy whose n_steps follows from train.max_tokens, if that is set, for a run that is this far."""
        if self.train.max_tokens is None:
            return self
        steps_left = max(0, self.train.max_tokens - tokens_done) // self.train.tokens_per_step
        return self.with_train_keys(n_steps=max(1, steps_done + steps_left))

    def by_key(self) -> dict[str, Any]:
        """Return all values by their dotted keys, such as "train.n_steps"."""
        return dict(_flatten(self.model_dump()))

    def to_toml(self) -> str:
        """Return the fully resolved configuration, which `load_config` reads back unchanged."""
        return tomli_w.dumps(self.model_dump(exclude_none=True))

    def _find_conflicts(self) -> Iterator[str]:
        if self.init_from and self.checkpoint:
            yield (
                f'init_from = "{self.init_from}" cannot be combined with checkpoint = "{self.checkpoint}": '
                "remove one of them, as in init_from=None"
            )


def _flatten(table: config_file.Table, prefix: str = "") -> Iterator[tuple[str, Any]]:
    for name, value in table.items():
        if isinstance(value, dict):
            yield from _flatten(cast(config_file.Table, value), f"{prefix}{name}.")
        else:
            yield prefix + name, value


# An override of one of these keys is text, even if it looks like a number.
_TEXT_KEYS = ("log_dir", "dataset", "data_dir", "checkpoint", "init_from", "log.run_name", "log.wandb_project")

# If a user writes an option name of nanoGPT or of a similar program, the error suggests the corresponding key.
_FOREIGN_NAMES = {
    "out_dir": "log_dir",
    "eval_iters": "log.eval_steps",
    "batch_size": "train.micro_batch_size",
    "gradient_accumulation_steps": "train.global_batch_size",
    "block_size": "train.context_length",
    "max_iters": "train.n_steps",
    "lr_decay_iters": "train.n_steps",
    **dict.fromkeys(("n_tokens", "total_tokens", "epochs", "n_epochs", "num_epochs", "max_epochs"), "train.max_tokens"),
    "grad_clip": "train.grad_norm_clip",
    "learning_rate": "train.lr_schedule.lr",
    "min_lr": "train.lr_schedule.eta_min",
    "warmup_iters": "train.lr_schedule.warmup_steps",
    "beta1": "train.optim.betas",
    "beta2": "train.optim.betas",
    "n_layer": "model.n_layers",
    "n_head": "model.n_heads",
}


def load_config(path: str | Path, overrides: list[str] | None = None) -> Config:
    """Return the configuration in a TOML file, changed by overrides such as "train.n_steps=100"."""
    table = config_file.read_toml(path)
    changes = config_file.parse_overrides(overrides or [], _TEXT_KEYS)

    _drop_derived_values_(table)
    _drop_keys_of_replaced_backend_(table, dict(changes))
    for name, value in changes:
        config_file.set_value_(table, name, value)
        if name == "train.n_steps" and value is not None:  # Otherwise an earlier length in tokens would replace it.
            config_file.set_value_(table, "train.max_tokens", None)

    vocab_size = _VOCAB_SIZES.get(_choice(table, "dataset"))
    if vocab_size and isinstance(table.setdefault("model", {}), dict):
        table["model"].setdefault("vocab_size", vocab_size)

    return config_file.validate(Config, table, path, aliases=_FOREIGN_NAMES).with_length_in_steps()


def _choice(table: config_file.Table, name: str) -> str:
    """Return a string value of a table that is not validated yet, or the key's default if there is none."""
    value = config_file.get_value(table, name)
    return value if isinstance(value, str) else Config().by_key()[name]


def _drop_derived_values_(table: config_file.Table) -> None:
    """Remove the defaults that a run's config.toml spells out, so that they follow overrides of other keys.

    The default of log.wandb_project is removed too, so that WANDB_PROJECT can take precedence.
    """
    dataset = _choice(table, "dataset")
    optimizer = OPTIMIZERS.get(_choice(table, "train.optim.name"), OptimConfig().facts)
    derived = {
        "data_dir": f"./data/{dataset}",
        "log.wandb_project": LogConfig().wandb_project,
        "model.vocab_size": _VOCAB_SIZES.get(dataset),
        "train.optim.betas": list(optimizer.betas),
    }

    for name, default in derived.items():
        if default is not None and config_file.get_value(table, name) == default:
            config_file.set_value_(table, name, None)


def _drop_keys_of_replaced_backend_(table: config_file.Table, changes: dict[str, object]) -> None:
    """If an override replaces the file's backend, remove the file's keys that the new backend does not have."""
    if "train.backend" not in changes:
        return
    old = BACKENDS.get(_choice(table, "train.backend"))
    config_file.set_value_(table, "train.backend", changes["train.backend"])
    new = BACKENDS.get(_choice(table, "train.backend"))

    if old and new:  # Otherwise a name is unknown, which validation reports.
        for name in set(old.keys) - set(new.keys):
            config_file.set_value_(table, f"train.{name}", None)
