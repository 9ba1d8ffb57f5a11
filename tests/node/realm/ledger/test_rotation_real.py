"""The first rotation of an open realm, on real hosts with files. DEP2P_TEST_REALM_NODES=20 runs that size."""

import os
from pathlib import Path

import pytest
import trio

from dep2p import Node, NotMemberError, PeerNotFoundError, Realm, RequestTimeoutError
from dep2p.protocols.rights.roles import Role
from tests.node.realm.realm_nodes import until

COUNT = int(os.environ.get("DEP2P_TEST_REALM_NODES", "5"))
WAIT_S = 15.0 * COUNT

pytestmark = [pytest.mark.real, pytest.mark.timeout(4 * WAIT_S)]


async def connect(node: Node, other: Node) -> None:
    """Try until there is a verdict: a connection to the other node's earlier run may not have ended yet."""
    with trio.fail_after(WAIT_S):
        while True:
            try:
                await node.membership().connect(other.peer_id, other.listen_addrs())
                return
            except RequestTimeoutError, PeerNotFoundError:
                await node.host.disconnect(other.peer_id)


@pytest.mark.parametrize("listen", ["/ip4/127.0.0.1/tcp/0", "/ip4/127.0.0.1/udp/0/quic-v1"], ids=["tcp", "quic"])
@pytest.mark.long_except("tcp")
async def test_members_that_were_away_get_back_in_without_the_signer_and_the_left_out_one_does_not(
    listen: str, tmp_path: Path
) -> None:
    realm = Realm.generate("team")
    nodes: dict[int, Node] = {}
    stops: dict[int, trio.Event] = {}
    signer, hub, left_out, away = 1, 0, 2, range(COUNT - COUNT // 4, COUNT)

    async def echo(_: object) -> bytes:
        return b"in"

    async def run(number: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        known = nodes[hub].listen_addrs() if nodes else []
        async with Node.open(realm, data_dir=tmp_path / str(number), listen=[listen], bootstrap=known) as node:
            node.on_request("echo")(echo)
            nodes[number], stops[number] = node, trio.Event()
            task_status.started()
            await stops[number].wait()
        del nodes[number]

    async def stop(*numbers: int) -> None:
        for number in numbers:
            stops[number].set()
        await until(lambda: not nodes.keys() & numbers, timeout_s=WAIT_S)

    def remaining() -> list[Node]:
        return [node for number, node in nodes.items() if number != left_out]

    def all_have_the_key() -> bool:
        return all(node.membership().sealing_key(Role.MEMBER) == key for node in remaining())

    async with trio.open_nursery() as nursery:
        for number in range(COUNT):
            await nursery.start(run, number)
        await until(lambda: sum(bool(each.addrs) for each in nodes[signer].members()) == COUNT - 1, timeout_s=WAIT_S)
        await stop(*away)
        await nodes[signer].governance().rotate(without=[nodes[left_out].peer_id])
        key = nodes[signer].membership().sealing_key(Role.MEMBER)
        await until(all_have_the_key, timeout_s=WAIT_S)
        await stop(signer)
        for number in away:
            await nursery.start(run, number)
        await until(all_have_the_key, timeout_s=WAIT_S)
        for node in remaining():
            await connect(node, nodes[hub])
            assert await node.request(nodes[hub].peer_id, "echo", b"", idempotent=True, timeout_s=WAIT_S) == b"in"
        for node in remaining():
            assert node.membership().verified_connection(nodes[left_out].peer_id) is None
        await until(lambda: nodes[left_out].membership().is_refused, timeout_s=WAIT_S)
        for node in remaining():
            await nodes[left_out].host.disconnect(node.peer_id)
            with pytest.raises(NotMemberError, match="removed"):
                await connect(nodes[left_out], node)
        assert key and nodes[left_out].membership().opening_key(key.id, Role.READER) is None
        await stop(*nodes)
