"""Functions to `inject` into workers. One that only a single test file needs stays in that file.

processes.py   crashes, signals, errors, and changed settings
disks.py       full disks, passing errors, and mounted buckets
reads.py       reads, listings and stats that fail
losses.py      losses and gradients that are NaN
speed.py       slow devices, and ranks that keep others waiting
peers.py       ranks that hang, fall silent, or send false messages
startup.py     faults of the processes that torchrun, SLURM or `decent join` starts
study.py       a worker that a study loses
"""
