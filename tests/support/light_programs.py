"""Programs for new processes that need no torch, and so start at once. A test runs them through `Injection.as_code`."""

import os
import signal
import socket
import sys
import time
from pathlib import Path

from tests.support.injection import current_rank

PORT = 5000

# --- Two workers of a launcher ---


def imitate_training(on_rank_1):
    """Call a function on rank 1 once rank 0 is ready, and then wait. A signal gives train.py's exit code."""

    def stop(number, _):
        sys.exit(0 if number == signal.SIGUSR1 else 128 + number)

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1):
        signal.signal(number, stop)

    if current_rank() == 1:
        while not os.path.exists("ready0"):
            time.sleep(0.01)
        if on_rank_1:
            on_rank_1()

    Path(f"ready{current_rank()}").touch()
    time.sleep(60)


def fail_to_save_on_ctrl_c():
    signal.signal(signal.SIGINT, lambda *_: sys.exit(1))


def raise_key_error():
    raise KeyError("mine")


# --- The two ends of a link ---


def print_receiving_time():
    """Print an empty line when listening, and then the seconds that one connection has taken."""
    with socket.create_server(("", PORT)) as server:
        print(flush=True)
        connection, _ = server.accept()

    start_s = time.monotonic()
    while connection.recv(2**20):
        pass
    print(time.monotonic() - start_s)


def send_zeros(host, n_bytes):
    with socket.create_connection((host, PORT)) as connection:
        connection.sendall(bytes(n_bytes))


def print_round_trip_time(host):
    socket.socket().connect_ex((host, PORT))  # The first connection also needs an ARP round trip.

    start_s = time.monotonic()
    socket.socket().connect_ex((host, PORT))
    print(time.monotonic() - start_s)
