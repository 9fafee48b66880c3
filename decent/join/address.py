"""The first machine's address, as `decent join` and `decent status` take it."""

import ipaddress
import socket

DEFAULT_PORT = 29300


def resolve_address(host: str, command: str = "join") -> str:
    """Return the IPv4 address of the first machine. An error shows an example of `command`."""
    example = f"as in `python -m decent {command} 10.77.0.1`"
    if host.endswith(".toml") or "=" in host:
        raise ValueError(f"{host} is not an address: the first machine's address comes first, {example}")
    if ":" in host:
        raise ValueError(f"{host} is not an IPv4 address or a host name: give one, {example}, and a port with --port")

    try:
        # The resolver would read a mistyped address such as 10.77.1 as another one.
        is_numeric = host.replace(".", "").isdigit()
        address = ipaddress.IPv4Address(host if is_numeric else socket.gethostbyname(host))
    except OSError, ValueError:
        raise ValueError(f"{host} is neither an IPv4 address nor a known host name: give one, {example}") from None

    if address.is_unspecified or address.is_multicast or address.is_reserved:
        raise ValueError(f"{host} is not the address of one machine: give one that `ip address` lists, {example}")
    return str(address)


def is_public(address: str) -> bool:
    """Return whether the Internet routes to an address. Tailscale's range, 100.64.0.0/10, is not public."""
    return ipaddress.IPv4Address(address).is_global
