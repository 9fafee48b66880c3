#!/usr/bin/env bash
#SBATCH --nodes=1 --gpus-per-node=4 --cpus-per-task=32 --time=1-00:00:00
#SBATCH --output=log/%j.out --open-mode=append
#SBATCH --requeue --signal=B:USR1@300

# Runs the trials of a sweep one after another. It passes SLURM's signals on, and waits until the trial has saved.
wandb agent --forward-signals "$1" &
agent=$!
trap 'kill $agent; wait $agent; scontrol requeue $SLURM_JOB_ID' USR1 # The time limit is near.
trap 'kill $agent; wait $agent' TERM # The job is canceled or preempted.
wait $agent
