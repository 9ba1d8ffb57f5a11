"""The QUIC transport, on py-libp2p and aioquic. Start at `endpoint`, which listens and dials."""
