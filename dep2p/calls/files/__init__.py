"""File transfers over streams, for programs and for ``dep2p stream`` (docs/spec/file-transfer.md)."""
