"""The daemon's end of the control link (docs/spec/control-link.md)."""
