"""The addresses of the servers that a benchmark starts."""

import socket
from contextlib import ExitStack, suppress

LOOPBACK = "127.0.0.1"
CONNECT_TIMEOUT = 5


def free_ports(count: int) -> list[int]:
    """Returns different ports that are free on loopback."""
    with ExitStack() as sockets:
        return [sockets.enter_context(socket.create_server((LOOPBACK, 0))).getsockname()[1] for _ in range(count)]


def is_listening(ip: str, port: int) -> bool:
    with suppress(OSError), socket.create_connection((ip, port), CONNECT_TIMEOUT):
        return True
    return False
