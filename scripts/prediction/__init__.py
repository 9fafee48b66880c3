"""The parts of predict.py, and of profile_cluster.py, which measures its inputs. Its model is in ../common/.

variant_settings.py  the overrides that select one of the variants
disk_costs.py        the size and the speed that a run's disk needs
link_timing.py       the measured speed of a cluster's links
"""
