"""Names the program behind a call, for traces and for the seats of its subscriptions."""

from typing import Final
from urllib.parse import unquote

from dep2p.daemon.asgi import Scope
from dep2p.daemon.tokens import IssuedToken
from dep2p.protocols.control_link.opening import PROCESS_HEADER
from dep2p.protocols.delivery.seats.parts import SeatOwner

_OWN_AGENT: Final = "dep2p-client ("
_PROGRAM_CHARS_MAX: Final = 80


def program_of(scope: Scope, issued: IssuedToken | None) -> str:
    """Name the caller by its User-Agent, in which dep2p's client gives its script and process id, and by its token."""
    agent = next((value for name, value in scope["headers"] if name == b"user-agent"), b"").decode("latin-1")
    if agent.startswith(_OWN_AGENT):
        agent = unquote(agent.removeprefix(_OWN_AGENT).removesuffix(")"))
    name = "".join(filter(str.isprintable, agent[:_PROGRAM_CHARS_MAX])) or "an HTTP client"
    return name if issued is None else f"{name}, token {issued.name}"


def subscriber_of(scope: Scope, issued: IssuedToken | None) -> SeatOwner:
    """Name the caller for its seats. HTTP readers have nothing to do with each other, and neither have commands other
    than ``subscribe``, which gives a name of its own."""
    headers: dict[bytes, bytes] = dict(scope["headers"])
    agent, token = headers.get(b"user-agent", b"").decode("latin-1"), "" if issued is None else f" {issued.name}"
    if not agent.startswith(_OWN_AGENT):
        return SeatOwner(agent[:_PROGRAM_CHARS_MAX] + token)
    script, _, pid = agent.removeprefix(_OWN_AGENT).removesuffix(")").partition(", pid ")
    process = f"{pid} {headers.get(PROCESS_HEADER.encode(), b'').decode('latin-1')}"[:_PROGRAM_CHARS_MAX]
    is_command_line = script.removesuffix(".exe") == "dep2p"
    return SeatOwner(script[:_PROGRAM_CHARS_MAX] + token, "" if is_command_line else process)
