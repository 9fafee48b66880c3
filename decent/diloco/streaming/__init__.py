"""Streaming DiLoCo's mean of the workers' changes, on which decent/diloco/wrapper.py takes its outer step.

exchange.py    the mean change of one fragment, in two bits with error feedback. Read it first.
stream.py      starting that in every step, and making z and v the same on all ranks after a restart
message.py     what a chunk looks like on the wire, with its small tensors
int2.py        the quantizer
plan.py        which parameters a step sends, and who averages them
"""
