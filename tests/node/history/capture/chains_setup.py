"""What `test_chains.py` shares with other tests."""

from types import SimpleNamespace

from dep2p.gossipsub.headers import NO_HEADERS, OwnHeader, message_headers
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.node.history.capture.chain import Chain

PATTERN, STREAM = "a.>", b"the author's keyr"
OF_CLIENT = message_headers(None, {OwnHeader.MQTT_QOS: 1})


def publish(notes, seqno, topic, is_from_client=False):
    """Its author has restarted since the last one."""
    chain = Chain(lambda: 1, SimpleNamespace(notes=notes, note=notes.__setitem__, note_all=notes.update))
    message = RpcMessage(b"", b"", seqno.to_bytes(8), topic, b"")
    message.headers = chain.headers(OF_CLIENT if is_from_client else NO_HEADERS, topic, [PATTERN], [])
    chain.published(message, [PATTERN])
    return message
