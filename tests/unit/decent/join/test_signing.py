"""What the first machine's port and its visitors accept from each other. tests/system/test_key.py has whole runs."""

import socket
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from decent.join.lobby import Visitor
from decent.join.overview import Overview, fetch_overview
from decent.join.signing import REFUSAL, OtherProgram, SignedLines, WrongKey
from decent.join.status import receiving, visit
from tests.support.hosted_run import STATUS
from tests.support.keys import KEY, OTHER_KEY
from tests.support.launcher import free_port
from tests.support.recorded_lines import read_line, record, repeat_as_host, repeat_as_visitor

pytestmark = pytest.mark.extended

ADDRESS = "127.0.0.1"
OVERVIEW = Overview(run_name="ours", state="training", step=1, machines=[])


@pytest.fixture
def first():
    """Provide the port of a first machine, and the mock that records the calls of its host."""
    host = Mock()
    host.describe.return_value = host.receive.return_value = STATUS
    host.survey.return_value = OVERVIEW

    port = free_port()
    with receiving(ADDRESS, port, host, key=KEY):
        yield SimpleNamespace(port=port, host=host)


@pytest.fixture
def recording(first):
    lines = record(ADDRESS, first.port, KEY)
    first.host.reset_mock()
    return lines


def visit_host_that_sends(lines):
    """Return the error of a visit to a host that answers with these lines, and the lines that the host has received."""
    with socket.create_server((ADDRESS, 0)) as listener, ThreadPoolExecutor(1) as thread:
        result = thread.submit(visit, *listener.getsockname(), Visitor(), key=KEY)
        received = repeat_as_host(listener, lines)
        return result.exception(), received


def test_only_a_visitor_with_the_key_reaches_the_run(first):
    with pytest.raises(WrongKey):
        visit(ADDRESS, first.port, Visitor(), key=OTHER_KEY)
    with pytest.raises(WrongKey):
        fetch_overview(ADDRESS, first.port, OTHER_KEY)
    assert first.host.mock_calls == []

    assert visit(ADDRESS, first.port, Visitor(), key=KEY).status == STATUS
    assert fetch_overview(ADDRESS, first.port, KEY) == OVERVIEW


@pytest.mark.parametrize("line", [b"overview\n", b'{"address": "127.0.0.1", "port": 1}\n', b"GET / HTTP/1.0\n"])
def test_unsigned_line_gets_only_the_refusal(first, line):
    assert repeat_as_visitor(ADDRESS, first.port, [line]) == [REFUSAL]
    assert first.host.mock_calls == []


def test_key_is_never_sent(recording):
    assert len(recording) == 4
    assert KEY.encode() not in b"".join(recording)


def test_recorded_lines_of_a_visitor_are_of_no_use(first, recording):
    greeting, reply = repeat_as_visitor(ADDRESS, first.port, recording)
    assert greeting != recording[1]
    assert reply == REFUSAL
    assert first.host.mock_calls == []


def test_host_that_repeats_recorded_lines_gets_no_request(recording):
    error, [greeting] = visit_host_that_sends(recording)
    assert isinstance(error, WrongKey)
    assert greeting != recording[0]


def test_line_that_is_sent_back_proves_nothing():
    with socket.create_server((ADDRESS, 0)) as listener, socket.create_connection(listener.getsockname()) as visitor:
        lines = SignedLines(visitor, KEY)
        lines.send(b"hello")
        with listener.accept()[0] as mirror:
            mirror.sendall(read_line(mirror))

        with pytest.raises(WrongKey):
            lines.receive()


def test_changed_reply_is_refused():
    with socket.create_server((ADDRESS, 0)) as listener, ThreadPoolExecutor(1) as thread:
        result = thread.submit(fetch_overview, *listener.getsockname(), KEY)
        with listener.accept()[0] as connection:
            tampering = Mock(wraps=connection)
            tampering.sendall = lambda line: connection.sendall(line.replace(b"ours", b"mine"))
            lines = SignedLines.to_visitor(tampering, KEY)
            lines.receive()
            lines.send(OVERVIEW.model_dump_json().encode())
        assert isinstance(result.exception(), WrongKey)


def test_other_program_and_broken_connection_are_not_taken_for_a_wrong_key(recording):
    error, _ = visit_host_that_sends([b"", b"HTTP/1.0 400 Bad request\r\n"])
    assert isinstance(error, OtherProgram)

    with socket.create_server((ADDRESS, 0)) as listener, socket.create_connection(listener.getsockname()) as visitor:
        lines = SignedLines(visitor, KEY)
        with listener.accept()[0] as host:
            host.sendall(recording[1][:-5])

        with pytest.raises(ConnectionError):
            lines.receive()
