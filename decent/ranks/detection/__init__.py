"""How a lost rank is noticed. Start with liveness.py, the failure detector, which names the rank that is the cause.

diagnosis.py        the ranks' reports, and the cause that it concludes from them
keepalive.py        its connections between every two ranks
nccl_errors.py      the reason that it gives if NCCL has failed
noticeboard.py      short notices between the ranks, over those connections
flight_recorder.py  helps to find a hang in NCCL
"""
