"""The parts of streaming DiLoCo that decent/diloco.py builds on. They use gossip's channel, background and tuner.

stream.py      the outer step on one fragment per step. Read it first.
exchange.py    the mean change of that fragment over all workers, in two bits with error feedback
plan.py        which parameters a step sends, who averages them, and the defaults of the outer optimizer
repair.py      making the global parameters and the outer momentum the same on all ranks after a restart
"""
