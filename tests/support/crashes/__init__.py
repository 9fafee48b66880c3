"""A fault at every file operation of a save, with the real writer and the real resume, in one process.

ranks.py       threads that play the ranks, one at a time
recorder.py    records their file operations, and makes chosen ones fail
states.py      what a kill or a power cut leaves after each operation
saves.py       one save or one resume of these ranks, on given disks
deadline.py    the invariants of the save that follows a signal
sweep.py       all of that together, and the other invariants
pairs.py       an outage in one save, and the stop, the lost worker or the save that follows it
"""
