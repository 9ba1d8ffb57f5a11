"""A router that speaks NAT-PMP."""

from collections.abc import Sequence

import trio

from dep2p.errors import ProtocolError
from dep2p.host.counters import Counters
from dep2p.host.port_mapping.datagrams import ask
from dep2p.host.port_mapping.interface import Gateway, MappingRefusedError, NoAnswerError, RouterCheck
from dep2p.protocols.port_mapping.epoch import NatPmpEpoch
from dep2p.protocols.port_mapping.model import (
    NO_EXTERNAL_HOST,
    ExternalPort,
    GrantedMapping,
    InternalPort,
    MappingProtocol,
)
from dep2p.protocols.port_mapping.nat_pmp import (
    NatPmpAnswer,
    NatPmpExternalHost,
    NatPmpMapping,
    decode_answer,
    encode_external_host,
    encode_map,
    is_about,
)


def _decoded(data: bytes) -> NatPmpExternalHost | NatPmpMapping:
    answer = decode_answer(data)
    if answer is None:
        raise NoAnswerError("the router does not speak NAT-PMP")
    return answer


class NatPmpMapper:
    """A `PortMapper` over NAT-PMP (RFC 6886)."""

    protocol: MappingProtocol = MappingProtocol.NAT_PMP

    def __init__(self, gateway: Gateway, counters: Counters) -> None:
        self._gateway = gateway
        self._counters = counters
        self._epoch = NatPmpEpoch()
        self._restarted = False
        self._external_host = ""

    async def open(self) -> "NatPmpMapper":
        """Return the mapper when the router speaks NAT-PMP. Raises NoAnswerError."""
        await self.check(())
        return self

    async def map(self, port: InternalPort, wanted: ExternalPort, lifetime_s: int) -> GrantedMapping:
        if not self._external_host:
            await self.check(())
        answer = await self._ask_about(port, wanted.port, lifetime_s)
        if answer.result or not answer.lifetime_s:
            raise MappingRefusedError(answer.reason or "the router granted a mapping without a lifetime")
        if not self._external_host:
            raise MappingRefusedError(NO_EXTERNAL_HOST)
        return GrantedMapping(ExternalPort(self._external_host, answer.external_port), float(answer.lifetime_s))

    async def unmap(self, port: InternalPort, external: ExternalPort) -> None:
        answer = await self._ask_about(port, 0, 0)
        if answer.result:
            raise MappingRefusedError(answer.reason)

    async def _ask_about(self, port: InternalPort, wanted_port: int, lifetime_s: int) -> NatPmpMapping:
        def take(data: bytes) -> NatPmpMapping:
            answer = _decoded(data)
            if not isinstance(answer, NatPmpMapping) or not is_about(answer, port):
                raise ProtocolError("the response does not match the request")
            return answer

        return self._noted(await ask(self._gateway, encode_map(port, wanted_port, lifetime_s), take, self._counters))

    async def check(self, held: Sequence[tuple[InternalPort, ExternalPort]]) -> RouterCheck:
        def take(data: bytes) -> NatPmpExternalHost:
            answer = _decoded(data)
            if not isinstance(answer, NatPmpExternalHost):
                raise ProtocolError("the response does not match the request")
            return answer

        answer = self._noted(await ask(self._gateway, encode_external_host(), take, self._counters))
        self._external_host = answer.host
        return RouterCheck(answer.host)

    def _noted[A: NatPmpAnswer](self, answer: A) -> A:
        self._restarted |= self._epoch.has_restarted(answer.epoch_s, trio.current_time())
        return answer

    def has_restarted(self) -> bool:
        restarted, self._restarted = self._restarted, False
        return restarted
