# A sweep of Weights & Biases over three learning rates. docs/slurm.md#hyperparameter-sweeps shows how to run it.
# Each trial appends its id to log.run_name, so any job finds the checkpoints of an interrupted trial.
program: train.py
method: grid
metric: {name: val_loss, goal: minimize}
parameters:
  train.lr_schedule.lr: {values: [0.0003, 0.0006, 0.0012]}
command: [python, -m, decent, launch, --nproc_per_node=4, train.py, config/gpt2-small.toml,
          log.run_name=sweep, train.n_steps=5000, "${args_no_hyphens}"]
