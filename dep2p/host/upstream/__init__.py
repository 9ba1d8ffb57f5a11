"""py-libp2p's own muxers and streams behind our interfaces. Only QUIC uses them."""
