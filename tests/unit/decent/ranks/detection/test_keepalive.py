"""Who may become one end of a link between two ranks."""

import socket
from contextlib import ExitStack

from decent.ranks.detection import keepalive
from decent.ranks.detection.keepalive import RANK_BYTES, Closed, Links, Received


def test_connection_without_the_ticket_does_not_pass_for_a_rank(monkeypatch):
    monkeypatch.setattr(keepalive, "listening_address", lambda: "127.0.0.1")

    def connect_as_rank_1(_name, endpoint):
        address, port, ticket = endpoint
        for shown, line in (("0" * len(ticket), b"stranger\n"), (ticket, b"rank\n")):
            connection = stack.enter_context(socket.create_connection((address, port)))
            connection.sendall((1).to_bytes(RANK_BYTES) + shown.encode() + line)
        return [endpoint, endpoint]

    with ExitStack() as stack:
        links = Links(0, 2, connect_as_rank_1, silence_limit_s=10)
    assert list(links.events()) == [Received(1, b"rank"), Closed(1, was_silent=False)]
