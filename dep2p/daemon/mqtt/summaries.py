"""Sessions and sites as the control API lists them."""

from dep2p.control.mqtt import MqttClientSummary, MqttSiteSummary
from dep2p.protocols.mqtt.session import MqttSession
from dep2p.protocols.mqtt.site import MqttSite


def client_summary(session: MqttSession) -> MqttClientSummary:
    """Describe a session."""
    outlet, record = session.outlet, session.record
    return MqttClientSummary(
        client_id=session.client_id,
        connected=outlet is not None,
        address="" if outlet is None else outlet.address,
        version="" if outlet is None else outlet.version,
        token=record.token,
        persistent=bool(record.expiry_s),
        expires_at_s=None if record.left_at_s is None else record.left_at_s + record.expiry_s,
        subscriptions=tuple(record.filters),
        backlog=session.backlog.count,
        backlog_bytes=session.backlog.size_bytes,
        in_flight=len(session.in_flight),
        dropped=session.dropped,
    )


def site_summary(site: MqttSite, logged: int, logged_bytes: int) -> MqttSiteSummary:
    """Describe the link to a site, for which so many messages wait in the log."""
    return MqttSiteSummary(
        peer=site.peer,
        reachable=site.is_up,
        subscriptions=tuple(site.record.interest.names),
        backlog=site.backlog.count + logged,
        backlog_bytes=site.backlog.size_bytes + logged_bytes,
        dropped=site.dropped,
    )
