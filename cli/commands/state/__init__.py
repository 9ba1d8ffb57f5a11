"""``dep2p value`` and ``dep2p folder``."""
