"""One lane of the log: its messages in memory and on disk, and the link that carries them."""
