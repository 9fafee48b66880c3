"""The network below the process groups.

network.py     the choice of a network interface, and the check that all nodes can be reached
store.py       the key-value store through which the ranks find each other
sockets.py     timeouts and shutdown for the connections that torch hides
file_limit.py  raising the limit on open files for the sockets to all peers
"""
