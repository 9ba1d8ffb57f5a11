"""What `test_client_lanes.py` shares with other tests."""

from dep2p.daemon.mqtt.headers import native_headers
from dep2p.protocols.mqtt.packets import MqttMessage
from tests.node.delivery.log.log_setup import WEEK_S


async def publish(site, client, topic, body, will_id=0):
    """Return the lane that the message takes to its reader's programs."""
    topics = site.delivery().topics
    await topics.prepare_for_client(topic)
    audience = topics.audience_of_client(topic, WEEK_S, [], [])
    headers = native_headers(MqttMessage(b"", b"", 1, will_id=will_id), client, 0.0)
    entry = await topics.entry_of_client(audience, topic, body, headers, WEEK_S)
    await site.delivery().log.appender.append(entry)
    await entry.stored()
    return entry.receipts[0].lane
