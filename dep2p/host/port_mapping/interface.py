"""A router that maps ports, whatever protocol it speaks."""

from collections.abc import Sequence
from typing import Protocol

from msgspec import Struct

from dep2p.protocols.port_mapping.model import ExternalPort, GrantedMapping, InternalPort, MappingProtocol
from dep2p.protocols.port_mapping.pcp import PCP_PORT
from dep2p.protocols.port_mapping.upnp.search import SSDP_PORT


class NoAnswerError(Exception):
    """The router does not answer in time, or not in the protocol."""


class MappingRefusedError(Exception):
    """The router answers that it does not map the port; the text says why."""

    def __init__(self, why: str, lasts_s: float = 0.0) -> None:
        super().__init__(why)
        self.lasts_s = lasts_s
        """For how long the router would refuse the same request again. Only PCP says so (RFC 6887, section 7.2)."""


class Gateway(Struct, frozen=True):
    """The router of this machine's default route.

    ``host``: its IPv4 address inside. ``own_host``: the address of this machine in that network. ``is_on_link``:
    whether the router's address is in the subnet of this machine's. ``mapping_port``, ``search_port``: its UDP ports
    for PCP and NAT-PMP, and for searches.
    """

    host: str
    own_host: str
    is_on_link: bool = True
    mapping_port: int = PCP_PORT
    search_port: int = SSDP_PORT


class RouterCheck(Struct, frozen=True):
    """A router's answer about itself.

    ``external_host``: its address outside, "" when it does not say. ``forgotten``: ports that it passes on no more.
    """

    external_host: str = ""
    forgotten: tuple[InternalPort, ...] = ()


class PortMapper(Protocol):
    """One router, in one protocol. Each method raises NoAnswerError."""

    @property
    def protocol(self) -> MappingProtocol: ...

    async def map(self, port: InternalPort, wanted: ExternalPort, lifetime_s: int) -> GrantedMapping:
        """Ask for a mapping, or renew it. ``wanted``: the external port to have if it is free. Raises
        MappingRefusedError."""
        ...

    async def unmap(self, port: InternalPort, external: ExternalPort) -> None:
        """Delete a mapping. Raises MappingRefusedError."""
        ...

    async def check(self, held: Sequence[tuple[InternalPort, ExternalPort]]) -> RouterCheck:
        """Ask for the state of the router, and of the mappings that this node believes to have."""
        ...

    def has_restarted(self) -> bool:
        """Whether an answer since the last call shows that the router has lost its mappings."""
        ...
