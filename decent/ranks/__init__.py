"""The processes of a run: rendezvous, process groups, small collectives, failure detection and signal handling."""
