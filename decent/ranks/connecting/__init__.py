"""How the ranks of a run connect. Start with rendezvous.py, which goes through that step by step.

local_agent.py     the launcher of `decent launch`
launcher_watch.py  noticing the death of a worker's launcher
failed_start.py    keeping the ranks of a failed start alive until each has reported the cause
single_gpu.py      telling whether workers that each see one GPU see the same
cuda_driver.py     the check that torch can use a node's GPUs
"""
