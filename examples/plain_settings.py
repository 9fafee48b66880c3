"""The keys that plain_train.py accepts. Any other key must keep its default, also one that config.py gains later."""

from fnmatch import fnmatch

from config import Config

FOLLOWED_KEYS = """
    dataset data_dir log_dir log.run_name log.eval_interval log.eval_steps log.eval_full
    train.backend train.topology train.topology_node_size train.device train.compile train.amp train.seed
    train.n_steps train.max_tokens train.global_batch_size train.micro_batch_size train.context_length train.sampling
    train.grad_norm_clip train.stop_on_nan train.average_moments_every
    train.optim.name train.optim.betas train.optim.eps train.optim.weight_decay train.optim.accum_steps
    train.optim.nesterov train.optim.momentum train.optim.embedding_lr_factor train.optim.embedding_beta2
    train.lr_schedule.name train.lr_schedule.lr train.lr_schedule.eta_min
    train.lr_schedule.warmup_steps train.lr_schedule.decay_steps
    model.n_layers model.n_heads model.n_embd model.n_positions model.dropout model.vocab_size model.bias
""".split()

# These do not change the weights.
IGNORED_KEYS = """
    in_memory log.* train.profile train.timeout_s train.silence_limit_s train.transport train.share_gpus
""".split()


def require_supported(cfg: Config) -> None:
    """Raise a ValueError for a setting with which train.py would reach other weights than plain_train.py."""
    if cfg.train.backend not in ("pytorchddp", "decentdp"):
        raise ValueError(f"plain_train.py lacks train.backend={cfg.train.backend}: use pytorchddp or decentdp")
    if cfg.train.amp == "float16":
        raise ValueError("plain_train.py lacks train.amp=float16: use true or false")
    if cfg.train.averages_moments:
        raise ValueError("plain_train.py lacks momentum averaging: pass train.average_moments_every=0, or use train.py")

    defaults = Config().by_current_key()
    for key, value in cfg.by_current_key().items():
        is_listed = any(fnmatch(key, pattern) for pattern in FOLLOWED_KEYS + IGNORED_KEYS)
        if not is_listed and value != defaults[key]:
            raise ValueError(
                f"plain_train.py lacks {key}={value}: pass {key}=None, or use train.py; "
                "if your copy follows this key, list it in examples/plain_settings.py"
            )
