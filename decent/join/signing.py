"""A connection to the first machine's port, on which both sides prove that they have the key, without sending it.

    visitor                          first machine
    signature, random value   -->
                              <--    signature, random value     The visitor now knows that the host has the key.
    signature, request        -->                                The host now knows that the visitor has it.
                              <--    signature, reply

A signature is the HMAC-SHA256 of the contents of all lines so far, including its own. So it covers the receiver's
random value, and is of no use on another connection or in another line. The lines are not encrypted.
"""

import hmac
import re
import secrets
import socket
from typing import Self

from decent.join.key import KEY_ADVICE

MAX_LINE_BYTES = 2**20
REFUSAL = b"wrong key\n"  # This is all that a visitor without the key receives.

_SIGNED_LINE = re.compile(rb"(?P<signature>[0-9a-f]{64}) (?P<content>.*)\n")


class WrongKey(ValueError):
    """The two machines have different keys."""

    def __init__(self, address: str, port: int) -> None:
        super().__init__(f"this machine does not have the key of the run at {address}, port {port}: {KEY_ADVICE}")


class OtherProgram(ValueError):
    """The other side has sent a line that this version would not send."""

    def __init__(self, address: str, port: int) -> None:
        super().__init__(
            f"the program at {address}, port {port}, is not this version of `decent join`: "
            "check the address and --port, and install the same version on both machines"
        )


class SignedLines:
    """Sends and receives signed lines, in turns. Its methods raise an OSError, WrongKey or OtherProgram."""

    def __init__(self, connection: socket.socket, key: str) -> None:
        self._connection = connection
        self._peer = connection.getpeername()
        self._transcript = hmac.new(key.encode(), digestmod="sha256")

    @classmethod
    def to_host(cls, connection: socket.socket, key: str) -> Self:
        """Return the visitor's side, once the host has proved that it has the key."""
        lines = cls(connection, key)
        lines._send_random_value()
        lines.receive()
        return lines

    @classmethod
    def to_visitor(cls, connection: socket.socket, key: str) -> Self:
        """Return the host's side. The first line may have been a recorded one, so only the next proves the key."""
        lines = cls(connection, key)
        lines.receive()
        lines._send_random_value()
        return lines

    def send(self, content: bytes) -> None:
        """Send content that has no line break."""
        self._connection.sendall(self._sign_next(content) + b" " + content + b"\n")

    def receive(self) -> bytes:
        """Return the content of the next line."""
        with self._connection.makefile("rb") as stream:
            line = stream.readline(MAX_LINE_BYTES)
        if not line.endswith(b"\n"):
            raise ConnectionError("no reply")
        if line == REFUSAL:
            raise WrongKey(*self._peer)

        signed = _SIGNED_LINE.fullmatch(line)
        if signed is None:
            raise OtherProgram(*self._peer)

        expected_signature = self._sign_next(signed["content"])
        if not hmac.compare_digest(signed["signature"], expected_signature):
            raise WrongKey(*self._peer)
        return signed["content"]

    def _send_random_value(self) -> None:
        self.send(secrets.token_hex(16).encode())

    def _sign_next(self, content: bytes) -> bytes:
        """Add a line to the transcript, and return its signature."""
        self._transcript.update(content + b"\n")
        return self._transcript.hexdigest().encode()
