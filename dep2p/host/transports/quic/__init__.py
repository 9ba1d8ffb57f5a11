"""The QUIC transport, on py-libp2p and aioquic. Start at `endpoint`, which listens and dials.

Only `internals` uses private names of the two libraries.
"""
