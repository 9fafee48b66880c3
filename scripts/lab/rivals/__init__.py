"""torchft and hivemind as backends of train.py, for the comparisons of docs/results/slow-links.md.

settings.py           which rival, and its tunable options
worker.py             what a process of train.py does differently beside a rival
torchft_backend.py    the adapters; only they import the rivals
hivemind_backend.py
race.py               the command behind `bash scripts/rivals.sh race`
"""
