"""The pure side of the control link, by which a client reaches its daemon (docs/spec/control-link.md)."""
