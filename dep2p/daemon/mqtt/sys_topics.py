"""The broker's figures under ``$SYS/broker/``, with Mosquitto's names."""

from typing import Final

import trio

from dep2p._version import __version__
from dep2p.daemon.mqtt.realm_broker import RealmBroker
from dep2p.protocols.mqtt.broker import MqttBroker
from dep2p.protocols.mqtt.packets import MqttMessage

_INTERVAL_S: Final = 10


def _figures(broker: MqttBroker, uptime_s: int) -> dict[str, object]:
    sessions, counts = broker.sessions.values(), broker.space.counts
    connected = sum(each.outlet is not None for each in sessions)
    return {
        "version": f"dep2p version {__version__}",
        "uptime": f"{uptime_s} seconds",
        "clients/connected": connected,
        "clients/disconnected": len(sessions) - connected,
        "clients/total": len(sessions),
        "subscriptions/count": sum(len(each.record.filters) for each in sessions),
        "store/messages/count": sum(each.backlog.count for each in sessions),
        "bytes/received": counts["bytes_received"],
        "bytes/sent": counts["bytes_sent"],
        "messages/received": counts["messages_published"],
        "messages/sent": counts["messages_sent"],
        "publish/messages/received": counts["messages_published"],
        "publish/messages/sent": counts["messages_sent"],
        "publish/messages/dropped": sum(count for name, count in counts.items() if name.startswith("messages_dropped")),
    }


async def publish_sys_topics(site: RealmBroker) -> None:
    """Give the figures that have changed to this daemon's subscribers, until cancelled."""
    broker, started_at = site.broker, trio.current_time()
    while True:
        for topic, value in _figures(broker, round(trio.current_time() - started_at)).items():
            message = MqttMessage(f"$SYS/broker/{topic}".encode(), str(value).encode())
            route = broker.dispatch.table.route(message.topic)
            if broker.sys_values.get(route.name) != message:
                broker.sys_values[route.name] = message
                broker.dispatch.to_sessions(route, message, None, site.clock())
        await trio.sleep(_INTERVAL_S)
