"""The parts with which gossip and streaming DiLoCo send a fragment in the background of compute, and choose its size.

channel.py       the messages and collectives of an exchange, and their process groups. Read it first.
links.py         which process groups and connections a topology needs, however long its period is
background.py    the thread or CUDA stream in which an exchange overlaps with compute
host_memory.py   that thread and its copies, if a GPU communicates through gloo
overlapped.py    the base class of an exchange, which waits for the one in flight and counts its bytes
tuner.py         starts an exchange in every step, and chooses fragments = "auto"
link_speed.py    the measurements of latency and bandwidth behind that choice
"""
