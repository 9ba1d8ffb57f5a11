"""The queues of the node, from [queues]."""

from dep2p.config.loader import Config
from dep2p.node.queues.access import Access, parse_who
from dep2p.node.queues.settings import QueueSettings
from dep2p.protocols.queues.options import DEFAULTS, QueueOptions


def queue_settings(config: Config) -> QueueSettings:
    """Return the queue settings for `Node.open`. ``config`` has been checked; raises ``ValueError`` for settings that
    contradict each other."""
    chosen = config.queues
    is_set = config.origins.get("queues.max_attempts", "default") != "default"
    differs = chosen.max_attempts != DEFAULTS["max_attempts"]
    defaults = QueueOptions(
        msg_timeout_s=chosen.msg_timeout_s,
        msg_timeout_max_s=max(QueueOptions().msg_timeout_max_s, chosen.msg_timeout_s),
        items_max=chosen.items_max,
        bytes_max=chosen.bytes_max,
        message_bytes_max=config.limits.message_bytes_max,
        max_attempts=chosen.max_attempts if is_set or differs else None,
    )
    access = Access(parse_who(chosen.publish), parse_who(chosen.consume), parse_who(chosen.administer))
    return QueueSettings(
        store=chosen.store,
        sync=chosen.sync,
        standby=chosen.standby,
        standby_lease_s=chosen.standby_lease_s,
        replicas=chosen.replicas,
        defaults=defaults,
        access=access,
        removed_members_messages=chosen.removed_members_messages,
        create=parse_who(chosen.create),
    )
