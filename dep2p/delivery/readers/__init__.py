"""The shell of `dep2p.protocols.delivery.readers`: stores, signs and exchanges the tables of readers."""
