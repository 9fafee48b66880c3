"""Comparing runs, for plot.py.

run_differences.py  the settings in which runs differ
run_seeds.py        which runs are the seeds of one variant
run_table.py        the table, with the means over seeds
run_speedups.py     how much sooner than DDP a run has reached its loss
loss_curve.py       the steps that a loss takes, from runs of several lengths
"""
