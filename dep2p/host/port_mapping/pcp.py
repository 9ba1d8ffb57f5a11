"""A router that speaks PCP."""

from collections.abc import Sequence

import trio

from dep2p.errors import ProtocolError
from dep2p.host.counters import Counters
from dep2p.host.port_mapping.datagrams import ask
from dep2p.host.port_mapping.interface import Gateway, MappingRefusedError, NoAnswerError, RouterCheck
from dep2p.protocols.port_mapping.epoch import PcpEpoch
from dep2p.protocols.port_mapping.model import ExternalPort, GrantedMapping, InternalPort, MappingProtocol
from dep2p.protocols.port_mapping.pcp import (
    PcpAnswer,
    decode_answer,
    encode_announce,
    encode_map,
    is_about,
    mapping_nonce,
)


def _decoded(data: bytes) -> PcpAnswer:
    answer = decode_answer(data)
    if answer is None:
        raise NoAnswerError("the router does not speak PCP")
    return answer


class PcpMapper:
    """A `PortMapper` over PCP (RFC 6887)."""

    protocol: MappingProtocol = MappingProtocol.PCP

    def __init__(self, gateway: Gateway, secret: bytes, counters: Counters) -> None:
        """``secret``: of this node, for the nonces of its mappings."""
        self._gateway = gateway
        self._secret = secret
        self._counters = counters
        self._epoch = PcpEpoch()
        self._restarted = False

    async def open(self) -> "PcpMapper":
        """Return the mapper when the router speaks PCP. Raises NoAnswerError."""
        await self.check(())
        return self

    async def map(self, port: InternalPort, wanted: ExternalPort, lifetime_s: int) -> GrantedMapping:
        answer = await self._ask_about(port, wanted, lifetime_s)
        external = None if answer.mapping is None else answer.mapping.external
        if answer.result or external is None:
            why = answer.reason or "the router granted a mapping without a lifetime"
            raise MappingRefusedError(why, answer.lifetime_s)
        return GrantedMapping(external, float(answer.lifetime_s))

    async def unmap(self, port: InternalPort, external: ExternalPort) -> None:
        answer = await self._ask_about(port, external, 0)
        if answer.result:
            raise MappingRefusedError(answer.reason)

    async def _ask_about(self, port: InternalPort, wanted: ExternalPort, lifetime_s: int) -> PcpAnswer:
        nonce = mapping_nonce(self._secret, self._gateway.host, port)

        def take(data: bytes) -> PcpAnswer:
            answer = _decoded(data)
            if not is_about(answer, port, nonce):
                raise ProtocolError("the response does not match the request")
            return answer

        question = encode_map(self._gateway.own_host, port, nonce, wanted, lifetime_s)
        return self._noted(await ask(self._gateway, question, take, self._counters))

    async def check(self, held: Sequence[tuple[InternalPort, ExternalPort]]) -> RouterCheck:
        def take(data: bytes) -> PcpAnswer:
            answer = _decoded(data)
            if answer.mapping is not None:
                raise ProtocolError("the response does not match the request")
            return answer

        self._noted(await ask(self._gateway, encode_announce(self._gateway.own_host), take, self._counters))
        return RouterCheck()  # the epoch says what has to be known

    def _noted(self, answer: PcpAnswer) -> PcpAnswer:
        self._restarted |= self._epoch.has_restarted(answer.epoch_s, trio.current_time())
        return answer

    def has_restarted(self) -> bool:
        restarted, self._restarted = self._restarted, False
        return restarted
