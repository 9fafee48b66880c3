"""The parts of join.py. They belong to the extension decent/join/, and can be deleted with it.

join_settings.py  the settings that `decent join` shares between machines, and those that each one keeps
join_newcomer.py  how a machine other than the first waits for a run, checks itself, and enters
join_workers.py   the number of a machine's workers, their rehearsal, and their training
"""
