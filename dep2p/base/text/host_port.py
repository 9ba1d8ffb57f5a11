"""Splits addresses of the form ``HOST:PORT``."""


def split_host_port(text: str) -> tuple[str, int | None]:
    """Return the host, without the brackets of an IPv6 address, and the port; None if the text ends in no port.

    Unlike ``urlsplit``, it keeps the host's case, and takes ``::1:4780``, which configuration files may have.
    """
    host, colon, port = text.rpartition(":")
    is_port = colon and port.isascii() and port.isdecimal() and len(port) <= 5 and int(port) <= 65_535
    return (host if is_port else text).removeprefix("[").removesuffix("]"), int(port) if is_port else None


def join_host_port(host: str, port: int) -> str:
    """Return ``HOST:PORT``, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
