"""The marks among a record's features that give a member's place in the realm (docs/spec/realm.md §4.8)."""

from typing import Final

HUBS_FEATURE: Final = "hubs"
"""In the handshake and record of a node that takes the messages of §6.2 to §6.4."""
CHAINS_FEATURE: Final = "chains"
"""In the handshake and record of a node that takes reports of more than four hops, and tunnels (§6.3, §6.5)."""
HUB_MARK: Final = "hub"
"""In the record of a member that serves as a relay, which makes it the best kind of hub."""
LEAF_MARK: Final = "leaf"
"""In the handshake and record of a member that forwards nothing."""
INTERMITTENT_MARK: Final = "intermittent"
"""In the record of a member that comes and goes, so that its absence is no problem."""
CROWDED_MARK: Final = "crowded"
"""In the record of a member that has run out of connections. Full members then prefer other hubs."""
