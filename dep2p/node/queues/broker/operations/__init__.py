"""The broker's part of the requests of `dep2p.protocols.queues.operations`."""
